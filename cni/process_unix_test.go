//go:build unix

package cni_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// executable is the built program, with a directory for files.
type executable struct {
	path, dir   string
	ready, undo string
}

func buildProgram(t *testing.T) executable {
	t.Helper()
	dir := t.TempDir()
	x := executable{
		path: filepath.Join(dir, "program"), dir: dir, ready: filepath.Join(dir, "ready"), undo: filepath.Join(dir, "undo"),
	}
	require.NoError(t, syscall.Mkfifo(x.ready, 0o600))
	built, err := os.ReadFile(testenv.Build(t, "./testdata/program"))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(x.path, built, 0o700))
	return x
}

// add prepares the program to be executed with ADD.
func (x executable) add(do string) (*exec.Cmd, *bytes.Buffer, *bytes.Buffer) {
	var stdout, stderr bytes.Buffer
	cmd := exec.Command(x.path)
	cmd.Env = environment("ADD")
	cmd.Stdin = strings.NewReader(network("1.0.0", `"do":"`+do+`","ready":"`+x.ready+`","undo":"`+x.undo+`"`))
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	return cmd, &stdout, &stderr
}

const programResult = `{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.5/24"}]}` + "\n"

func TestMainProgram(t *testing.T) {
	x := buildProgram(t)

	t.Run("standard output belongs to the result", func(t *testing.T) {
		cmd, stdout, stderr := x.add("print")
		require.NoError(t, cmd.Run(), "%s", stderr)
		assert.Equal(t, programResult, stdout.String())
		for _, from := range []string{"fmt.Println", "file descriptor 1", "println", "a child"} {
			assert.Contains(t, stderr.String(), "from "+from)
		}
		assert.NoFileExists(t, x.undo)
	})
	t.Run("a panic is an error document, and undone", func(t *testing.T) {
		cmd, stdout, stderr := x.add("panic")
		e := answer{code: exitCode(t, cmd.Run()), stdout: stdout.String()}.failedWith(t, cni.CodeInternal)
		assert.Equal(t, "panic: boom", e.Msg)
		assert.Contains(t, stderr.String(), "before the panic")
		assert.Contains(t, stderr.String(), "main.add", "the stack")
		require.NoError(t, os.Remove(x.undo), "the undo ran")
	})
	for _, signal := range []os.Signal{syscall.SIGTERM, syscall.SIGINT} {
		t.Run(signal.String()+" is an error document, and undone", func(t *testing.T) {
			cmd, stdout, stderr := x.add("wait")
			require.NoError(t, cmd.Start())
			x.waitReady(t)
			require.NoError(t, cmd.Process.Signal(signal))
			e := answer{code: exitCode(t, cmd.Wait()), stdout: stdout.String()}.failed(t)
			assert.Equal(t, cni.CodeTryAgain, e.Code, "%s", stderr)
			assert.Contains(t, e.Msg, "set up link: context canceled")
			assert.Empty(t, e.Details)
			require.NoError(t, os.Remove(x.undo), "the undo ran")
		})
	}
	t.Run("a second signal ends a handler that ignores the first", func(t *testing.T) {
		cmd, _, _ := x.add("ignore")
		require.NoError(t, cmd.Start())
		x.waitReady(t)
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		x.waitReady(t)
		// the signal handler may be removed a moment after the end of the context
		kill := time.NewTicker(20 * time.Millisecond)
		defer kill.Stop()
		giveUp := time.AfterFunc(patience, func() { _ = cmd.Process.Kill() })
		defer giveUp.Stop()
		done := make(chan error, 1)
		go func() { done <- cmd.Wait() }()
		for ended := false; !ended; {
			select {
			case err := <-done:
				assert.Error(t, err)
				ended = true
			case <-kill.C:
				_ = cmd.Process.Signal(syscall.SIGTERM)
			}
		}
		assert.Equal(t, "signal: terminated", cmd.ProcessState.String())
	})
	t.Run("a runtime that closed standard error does not kill the plugin", func(t *testing.T) {
		cmd, stdout, _ := x.add("broken")
		read, write, err := os.Pipe()
		require.NoError(t, err)
		cmd.Stderr = write
		require.NoError(t, read.Close())
		require.NoError(t, cmd.Run())
		write.Close()
		assert.Equal(t, programResult, stdout.String())
	})
	t.Run("a DEL that fails is tried again", func(t *testing.T) {
		cmd, stdout, stderr := x.add("fail once")
		cmd.Env = environment("DEL")
		require.NoError(t, cmd.Run(), "%s", stdout)
		assert.Empty(t, stdout.String())
		assert.Contains(t, stderr.String(), "the first attempt")
		require.NoError(t, os.Remove(x.undo))
	})
	t.Run("standard output may be closed", func(t *testing.T) {
		cmd := exec.Command("/bin/sh", "-c", x.path+" >&-")
		cmd.Env, cmd.Stdin = environment("DEL"), strings.NewReader(network("1.0.0"))
		out, err := cmd.CombinedOutput()
		require.NoError(t, err)
		assert.Equal(t, "del\n", string(out), "the handler's output went to standard error")
	})
	t.Run("without CNI_PATH a delegate is found beside the program", func(t *testing.T) {
		pool := filepath.Join(x.dir, "pool")
		require.NoError(t, os.WriteFile(pool,
			[]byte("#!/bin/sh\necho words of the pool >&2\necho \"{\\\"path\\\":\\\"$CNI_PATH\\\"}\"\n"), 0o700))
		for _, change := range []string{"CNI_PATH", "CNI_PATH="} {
			cmd, stdout, stderr := x.add("delegate")
			cmd.Env = environment("ADD", change)
			require.NoError(t, cmd.Run(), "%s", stdout)
			assert.JSONEq(t, `{"cniVersion":"1.0.0","path":"`+x.dir+`"}`, stdout.String(), "%s", stderr)
			assert.Contains(t, stderr.String(), "words of the pool")
		}
		cmd, stdout, _ := x.add("delegate")
		e := answer{code: exitCode(t, cmd.Run()), stdout: stdout.String()}.failed(t)
		assert.Contains(t, e.Msg, "not in CNI_PATH (/nowhere)", "only the runtime's CNI_PATH is searched")
	})
	t.Run("by hand", func(t *testing.T) {
		cmd := exec.Command(x.path)
		var stderr bytes.Buffer
		cmd.Stderr = &stderr
		stdout, err := cmd.Output()
		require.NoError(t, err)
		assert.Empty(t, stdout)
		assert.Contains(t, stderr.String(), "CNI plugin program\nCNI protocol versions supported: ")
	})
}

func TestMainServesThePluginThatItIsCalledBy(t *testing.T) {
	x := buildProgram(t)
	call := func(name, command string) (stdout, stderr string, err error) {
		link := filepath.Join(t.TempDir(), name)
		require.NoError(t, os.Symlink(x.path, link))
		var out, log bytes.Buffer
		cmd := exec.Command(link)
		cmd.Env, cmd.Stdin = environment(command), strings.NewReader(network("1.0.0"))
		cmd.Stdout, cmd.Stderr = &out, &log
		if command == "" {
			cmd.Env = []string{"HOME=/"}
		}
		err = cmd.Run()
		return out.String(), log.String(), err
	}
	for _, name := range []string{"program", "second"} {
		stdout, _, err := call(name, "ADD")
		require.NoError(t, err)
		assert.Equal(t, programResult, stdout)
		_, stderr, err := call(name, "")
		require.NoError(t, err)
		assert.Contains(t, stderr, "CNI plugin "+name)
	}
	stdout, _, err := call("agent", "")
	require.NoError(t, err)
	assert.Equal(t, "agent\n", stdout)

	stdout, _, err = call("agent", "DEL")
	e := answer{code: exitCode(t, err), stdout: stdout}.failed(t)
	assert.Contains(t, e.Msg, `called "agent"`)
	assert.Contains(t, e.Msg, "program, second")
}

func exitCode(t *testing.T, err error) int {
	t.Helper()
	var exit *exec.ExitError
	require.ErrorAs(t, err, &exit)
	return exit.ExitCode()
}

// waitReady waits until the program opens its FIFO.
func (x executable) waitReady(t *testing.T) {
	t.Helper()
	fifo, err := os.Open(x.ready)
	require.NoError(t, err)
	require.NoError(t, fifo.Close())
}

// An importer of this package must not depend on the rest of the module.
func TestImporterDependencies(t *testing.T) {
	const source = "testdata/program/main.go"
	list := exec.Command(testenv.Tool(t, "go"), "list", "-deps", "-f",
		"{{if not .Standard}}{{.ImportPath}}{{end}}", source)
	list.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := list.Output()
	require.NoError(t, err)
	packages := strings.Fields(string(out))
	t.Logf("a program that imports cni is made of %d packages outside the standard library:\n%s", len(packages), out)
	for _, name := range packages {
		name = strings.TrimPrefix(name, "github.com/cnikit/cnikit/")
		assert.Truef(t, slices.Contains([]string{
			"command-line-arguments", "cni", "internal/document", "internal/names", "internal/ordered",
			"internal/foreign", "internal/nsthread",
			"internal/inet", "internal/wait", "internal/flock", "internal/callbacks", // these need only the standard library
		}, name) ||
			strings.HasPrefix(name, "github.com/containernetworking/cni/pkg/"), "%s", name)
	}
	assert.Contains(t, packages, "github.com/cnikit/cnikit/cni")
	assert.Less(t, len(packages), 17)
}

// mistaken reports whether containerd treats the error of a DEL as success and forgets the
// attachment. The second text counts only if the namespace is missing.
func mistaken(text string) bool {
	text = strings.ToLower(text)
	return strings.Contains(text, "not found") || strings.Contains(text, "no such file or directory")
}

// A failed DEL is never treated as successful, whatever the origin of the error text.
func TestDelErrorIsNotTakenForSuccess(t *testing.T) {
	reports := script(t, "p",
		`echo '{"code":999,"msg":"Link not found","details":"open /x: no such file or directory"}'; exit 1`)
	dies := script(t, "p", `echo 'iptables: No such file or directory, command not found' >&2; exit 127`)
	delegate := func(ctx context.Context, r *request) error { return r.Delegate("p").Del(ctx) }
	for name, c := range map[string]struct {
		del     func(context.Context, *request) error
		changes []string // of the environment
		stdin   string
		want    string
	}{
		"the plugin": {
			del: func(context.Context, *request) error { return errors.New("link eth0 not found") }, want: "link eth0 missing",
		},
		"the kernel": {del: func(context.Context, *request) error {
			_, err := os.Open("/nonexistent/x")
			return err
		}, want: "open /nonexistent/x: the path does not exist"},
		"the standard library": {del: func(context.Context, *request) error {
			return exec.Command("nonexistent").Run()
		}, want: "executable file missing"},
		"details": {del: func(context.Context, *request) error {
			return &cni.Error{Code: 100, Msg: "x", Details: "y not found"}
		}, want: "y missing"},
		"a panic": {del: func(context.Context, *request) error { panic("not found") }, want: "panic: missing"},
		"the log": {
			del: func(_ context.Context, r *request) error { r.Log.Error("x not found"); return errors.New("y") }, want: "y",
		},
		"a delegate that is away":  {del: delegate, want: "plugin missing"},
		"a delegate that reports":  {del: delegate, changes: []string{"CNI_PATH=" + reports}, want: "Link missing"},
		"a delegate that dies":     {del: delegate, changes: []string{"CNI_PATH=" + dies}, want: "command missing"},
		"a value of the runtime's": {changes: []string{"CNI_IFNAME=a/not found"}, want: "CNI_IFNAME"},
		"a value of the user's":    {stdin: `{"cniVersion":"1.0.0","name":"not found"}`, want: `name="missing"`},
		"no configuration":         {stdin: `not found`, want: "read configuration"},
	} {
		t.Run(name, func(t *testing.T) {
			p := testPlugin()
			p.Del, p.Check = c.del, c.del
			if c.del == nil {
				p.Del, p.Check = cni.NoState[testConfig], cni.NoState[testConfig]
			}
			if c.stdin == "" {
				c.stdin = network("1.0.0")
			}
			answer := run(p, environment("DEL", append(c.changes, "PATH="+os.Getenv("PATH"))...), c.stdin)
			e := answer.failed(t)
			assert.Contains(t, e.Error(), c.want)
			assert.False(t, mistaken(answer.stdout), answer.stdout)
			assert.False(t, mistaken(answer.stderr), answer.stderr)
		})
	}
	t.Run("CHECK reports the error unchanged", func(t *testing.T) {
		p := testPlugin()
		p.Check = func(context.Context, *request) error { return errors.New("link eth0 not found") }
		assert.Equal(t, "link eth0 not found", run(p, environment("CHECK"), network("1.0.0")).failed(t).Msg)
	})
}

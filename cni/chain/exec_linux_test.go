package chain

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// shell makes an executable plugin of a shell script.
func shell(t *testing.T, dir, name, text string) {
	t.Helper()
	path := filepath.Join(dir, name)
	require.NoError(t, os.WriteFile(path+".new", []byte("#!/bin/sh\n"+text), 0o700))
	require.NoError(t, os.Rename(path+".new", path))
}

// patient hides the deadline from the working plugins, and from the ADD of scripted-b until the file exists.
// So the speed of the machine does not matter.
type patient struct {
	cni.Executor
	file string
}

func (p patient) Execute(ctx context.Context, plugin string, inv cni.Invocation) ([]byte, error) {
	if plugin != "scripted-b" || inv.Command != cni.CommandAdd {
		return p.Executor.Execute(context.WithoutCancel(ctx), plugin, inv)
	}
	late, end := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer end()
	context.AfterFunc(ctx, func() {
		defer end()
		for ; late.Err() == nil; time.Sleep(10 * time.Millisecond) {
			if info, err := os.Stat(p.file); err == nil && info.Size() > 0 {
				return
			}
		}
	})
	return p.Executor.Execute(expiring{late}, plugin, inv)
}

// expiring reports the end of a context as its deadline.
type expiring struct{ context.Context }

func (e expiring) Value(any) any { return nil } // otherwise derived contexts get the error of the inner one

func (e expiring) Err() error {
	if e.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

// TestDeadline runs a plugin that hangs, with a child that holds standard output, after a working
// plugin.
func TestDeadline(t *testing.T) {
	t.Parallel()
	k := newKit(t, true, nil)
	k.Timeout = time.Second
	k.Executor = patient{cni.Exec{Grace: 100 * time.Millisecond}, filepath.Join(k.dir, "child")}
	shell(t, k.dir, "scripted-a", fmt.Sprintf(`echo $CNI_COMMAND a >> %s/order; echo '{"cniVersion":"1.1.0"}'`, k.dir))
	shell(t, k.dir, "scripted-b", fmt.Sprintf(`
		echo $CNI_COMMAND b >> %[1]s/order
		[ $CNI_COMMAND = DEL ] && exit
		trap '' TERM
		sleep 300 & echo $! > %[1]s/child
		wait
		sleep 300`, k.dir))
	started := time.Now()
	_, err := k.Add(t.Context(), conflist(t, "1.1.0", "a", "b"), pod())
	took := time.Since(started)
	t.Logf("ADD with a hanging plugin took %s", took)
	assert.Less(t, took, time.Minute)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "ADD network net: plugin scripted-b (plugins[1]): no answer within 1s: ")
	require.NotErrorAs(t, err, new(*RollbackError))
	order, err := os.ReadFile(filepath.Join(k.dir, "order"))
	require.NoError(t, err)
	assert.Equal(t, "ADD a\nADD b\nDEL b\nDEL a\n", string(order), "the plugin that hung is asked to clean up too")
	text, err := os.ReadFile(filepath.Join(k.dir, "child"))
	require.NoError(t, err)
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	require.NoError(t, err)
	assert.Eventually(t, func() bool { return ended(pid) }, time.Minute, 10*time.Millisecond, "its child is ended too")
}

// ended reports whether the process no longer exists or is a zombie.
func ended(pid int) bool {
	if errors.Is(syscall.Kill(pid, 0), syscall.ESRCH) {
		return true
	}
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err != nil || strings.Contains(string(stat), ") Z ")
}

func TestNoDeadline(t *testing.T) {
	k := newKit(t, false, map[string]script{"a": nil})
	k.Timeout = -1
	k.Executor = hook{k.Executor, func(ctx context.Context, _ cni.Invocation) {
		_, limited := ctx.Deadline()
		assert.False(t, limited)
	}}
	require.NoError(t, k.Status(t.Context(), conflist(t, "1.1.0", "a")))
	k.Timeout = 0
	k.Executor = hook{k.Executor.(hook).Executor, func(ctx context.Context, _ cni.Invocation) {
		deadline, limited := ctx.Deadline()
		assert.True(t, limited)
		assert.WithinDuration(t, time.Now().Add(DefaultTimeout), deadline, 30*time.Second)
	}}
	require.NoError(t, k.Status(t.Context(), conflist(t, "1.1.0", "a")))
}

func TestPluginDiesWithoutAWord(t *testing.T) {
	k := newKit(t, true, nil)
	k.Executor = cni.Exec{Stderr: new(strings.Builder), Grace: time.Minute}
	shell(t, k.dir, "scripted-a", "echo 'panic: oh' >&2; exit 2")
	_, err := k.Add(t.Context(), conflist(t, "1.1.0", "a"), pod())
	require.ErrorContains(t, err, "panic: oh")
	var rollback *RollbackError
	require.ErrorAs(t, err, &rollback)
	require.ErrorContains(t, err, "the rollback could not undo scripted-a")
}

// TestRunsInTheCallersNamespace keeps the thread in a namespace and checks the namespace of the plugin.
func TestRunsInTheCallersNamespace(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	defer func() { _ = ns.Close() }()
	k := newKit(t, true, nil)
	shell(t, k.dir, "scripted-a", `readlink /proc/self/ns/net > `+k.dir+`/where; echo '{"cniVersion":"1.1.0"}'`)
	where := func() string {
		text, err := os.ReadFile(k.dir + "/where")
		require.NoError(t, err)
		return strings.TrimSpace(string(text))
	}
	var inside string
	require.NoError(t, ns.Do(func() error {
		if inside, err = os.Readlink("/proc/thread-self/ns/net"); err != nil {
			return err
		}
		_, err := k.Add(t.Context(), conflist(t, "1.1.0", "a"), pod())
		return err
	}))
	assert.Equal(t, inside, where())
	require.NoError(t, k.Status(t.Context(), conflist(t, "1.1.0", "a")))
	outside, err := os.Readlink("/proc/self/ns/net")
	require.NoError(t, err)
	assert.Equal(t, outside, where())
	assert.NotEqual(t, outside, inside)
}

func TestEnvironmentOfPlugins(t *testing.T) {
	t.Setenv("SECRET", "x")
	t.Setenv("CNI_ARGS", "FROM=outside")
	for name, test := range map[string]struct{ env, want []string }{
		"default is PATH":    {nil, []string{"PATH=" + os.Getenv("PATH")}},
		"explicit variables": {[]string{"A=1", "CNI_NETNS=/other"}, []string{"A=1"}},
		"nothing is given":   {[]string{}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			k := newKit(t, true, nil)
			k.Env = test.env
			shell(t, k.dir, "scripted-a", `/bin/cat /proc/$$/environ > `+k.dir+`/environ; echo '{"cniVersion":"1.1.0"}'`)
			_, err := k.Add(t.Context(), conflist(t, "1.1.0", "a"), pod())
			require.NoError(t, err)
			environ, err := os.ReadFile(k.dir + "/environ")
			require.NoError(t, err)
			want := append([]string{
				"CNI_COMMAND=ADD", "CNI_CONTAINERID=c1", "CNI_IFNAME=eth0", "CNI_NETNS=/run/netns/c1", "CNI_PATH=" + k.dir,
			}, test.want...)
			assert.ElementsMatch(t, want, strings.Split(strings.TrimRight(string(environ), "\x00"), "\x00"))
		})
	}
}

func TestPluginErrorOfAProcess(t *testing.T) {
	for text, want := range map[string]PluginError{
		`echo '{"code":7,"msg":"no"}'; exit 3`: {Code: 7, ExitStatus: 3},
		`echo '{"code":7,"msg":"no"}'`:         {Code: 7},
		`echo garbage`:                         {Code: cni.CodeDecode},
		`exit 2`:                               {Code: cni.CodeInternal, ExitStatus: 2},
		`kill -9 $$`:                           {Code: cni.CodeInternal, ExitStatus: -1},
	} {
		k := newKit(t, true, nil)
		k.Executor = cni.Exec{Stderr: io.Discard, Grace: time.Minute}
		shell(t, k.dir, "scripted-a", "echo last words >&2; "+text)
		var got *PluginError
		require.ErrorAs(t, k.attach(t.Context(), conflist(t, "1.1.0", "a"), "c1"), &got)
		want.Command, want.Network, want.Plugin, want.Stderr, want.Err = cni.CommandAdd, "net", "scripted-a",
			"last words", got.Err
		assert.Equal(t, want, *got, text)
	}
}

func TestDelegateEndsWithAKilledPlugin(t *testing.T) {
	k := newKit(t, true, nil)
	k.Executor = cni.Exec{Stderr: io.Discard, Grace: time.Minute}
	shell(t, k.dir, "scripted-a", `sleep 100 >/dev/null & echo $! >&2; kill -9 $$`)
	var e *PluginError
	require.ErrorAs(t, k.Status(t.Context(), conflist(t, "1.1.0", "a")), &e)
	pid, err := strconv.Atoi(e.Stderr)
	require.NoError(t, err)
	assert.Eventually(t, func() bool { return ended(pid) }, 30*time.Second, 10*time.Millisecond)
}

func TestRetryWhileThePluginIsWritten(t *testing.T) {
	t.Parallel()
	k := newKit(t, true, nil)
	shell(t, k.dir, "scripted-a", "echo {}")
	installer, err := os.OpenFile(filepath.Join(k.dir, "scripted-a"), os.O_WRONLY, 0)
	require.NoError(t, err)
	var outcomes []error
	k.Retries = 1
	k.Observer = func(ctx context.Context, _ Step) (context.Context, func(error)) {
		return ctx, func(err error) { outcomes = append(outcomes, err); installer.Close() }
	}
	require.NoError(t, k.attach(t.Context(), conflist(t, "1.1.0", "a"), "c1"))
	require.ErrorIs(t, outcomes[0], syscall.ETXTBSY)
	assert.Len(t, outcomes, 3, "two attempts and the operation, without a rollback")
}

func TestVersionsAreRemembered(t *testing.T) {
	k, l := newKit(t, true, nil), parsed(t, negotiable)
	install := func(version string) {
		shell(t, k.dir, "scripted-a",
			`[ $CNI_COMMAND = VERSION ] && echo '{"supportedVersions":["`+version+`"]}' || echo '{"code":1,"msg":"no"}'`)
		require.NoError(t, os.Chtimes(filepath.Join(k.dir, "scripted-a"), time.Unix(1, 0), time.Unix(1, 0)))
	}
	expect := func(version string, asked bool, why string) {
		t.Helper()
		called := false
		fresh := Runner{
			Executor: k.Executor, Path: k.Path, CacheDir: k.CacheDir,
			Observer: func(_ context.Context, s Step) (context.Context, func(error)) {
				called = called || s.Plugin == "scripted-a"
				return nil, nil
			},
		}
		got, err := fresh.Negotiate(t.Context(), l)
		require.NoError(t, err)
		assert.Equal(t, []any{version, asked}, []any{got, called}, why)
	}
	install("1.0.0")
	expect("1.0.0", true, "unknown")
	expect("1.0.0", false, "unchanged")
	install("1.1.0")
	expect("1.1.0", true, "replaced, with the same size and time")
	require.NoError(t, os.Truncate(k.answerFile("scripted-a"), 9))
	expect("1.1.0", true, "the stored answer is damaged")
	require.Error(t, k.Status(t.Context(), l))
	expect("1.1.0", true, "the plugin refused the version")
	k.Executor = cni.Executors{cni.Builtin{"scripted-a": handler{k, "scripted-a", supports("0.4.0")}}, cni.Exec{}}
	expect("0.4.0", true, "a built-in plugin hides the file")

	k.Executor = struct{ cni.Executor }{k.Executor}
	stored := readAnswer(k.answerFile("scripted-a"))
	require.NotZero(t, stored.Runtime)
	stored.Runtime = stored.Executable // any other program
	data, err := json.Marshal(stored)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(k.answerFile("scripted-a"), data, 0o600))
	expect("0.4.0", true, "a new release has the plugin built in, behind a wrapper")
	expect("0.4.0", false, "the same release")
}

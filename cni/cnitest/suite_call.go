package cnitest

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
)

// request is one call that has not been made yet. A case may change it first.
type request struct {
	plugin string
	env    map[string]string // the CNI environment variables
	config document
	stdin  []byte // instead of config, if not nil
}

// with changes variables: "KEY=value", or "KEY" to remove a variable.
func (r *request) with(variables ...string) *request {
	for _, variable := range variables {
		key, value, there := strings.Cut(variable, "=")
		r.env[key] = value
		if !there {
			delete(r.env, key)
		}
	}
	return r
}

func (p *caseEnv) environ(r *request) []string {
	env := append([]string{"PATH=" + os.Getenv("PATH")}, p.target.Env...)
	for key, value := range r.env {
		env = append(env, key+"="+value)
	}
	slices.Sort(env)
	return env
}

func (r *request) input() []byte {
	if r.stdin != nil {
		return r.stdin
	}
	return r.config.encode()
}

// request builds a request for the plugin under test as a runtime would, running the earlier plugins of the chain
// first. a is nil for commands without an attachment.
func (p *caseEnv) request(command cni.Command, a *attachment) *request {
	if a != nil {
		p.prepare(a)
	}

	r := p.deriveRequest(p.config, command, a)
	if a != nil && command != cni.CommandAdd && a.result != nil {
		r.config["prevResult"] = map[string]any(a.result.clone())
	}
	return r
}

// deriveRequest builds a request from the configuration of any plugin in the chain. It runs no plugin.
func (p *caseEnv) deriveRequest(plugin document, command cni.Command, a *attachment) *request {
	r := &request{plugin: plugin.text("type"), env: map[string]string{"CNI_COMMAND": string(command)}}
	if len(p.path) > 0 {
		r.env["CNI_PATH"] = strings.Join(p.path, string(os.PathListSeparator))
	}

	r.config = plugin.replaced(Placeholder, p.stateDir())
	p.redirectDataDir(r.config)
	r.config["cniVersion"], r.config["name"] = p.version, p.values.network
	if a == nil {
		return r
	}

	r.config["cniVersion"] = a.version
	r.env["CNI_CONTAINERID"] = a.id
	r.env["CNI_NETNS"] = a.netns
	r.env["CNI_IFNAME"] = a.ifname
	if len(a.args) > 0 {
		r.env["CNI_ARGS"] = a.args.String()
	}

	if provided := p.runtimeConfig(r.config); len(provided) > 0 {
		r.config["runtimeConfig"] = provided
	}
	delete(r.config, "capabilities")
	if a.previous != nil {
		r.config["prevResult"] = map[string]any(a.previous.clone())
	}
	return r
}

// redirectDataDir points well-known IPAM plugins at the case's state directory instead of their default on the machine.
func (p *caseEnv) redirectDataDir(config document) {
	ipam := config.object("ipam")
	if t := ipam.text("type"); (t == "host-local" || t == "cnikit-ipam") && ipam["dataDir"] == nil {
		ipam["dataDir"] = p.stateDir()
	}
}

func (p *caseEnv) runtimeConfig(config document) map[string]any {
	provided := map[string]any{}
	for name, declared := range config.object("capabilities") {
		if value, ok := p.target.Capabilities[name]; ok && declared == true {
			provided[name] = value
		}
	}
	return provided
}

// prepare runs ADD for the earlier plugins of the chain, once for each attachment.
func (p *caseEnv) prepare(a *attachment) {
	if a.prepared {
		return
	}
	a.prepared = true

	before := p.net.plugins[:p.net.index]
	if len(before) == 0 && p.target.Profile == ProfileChained {
		p.must(p.fakePreviousPlugin(a))
		return
	}

	for _, plugin := range before {
		r := p.do(p.deriveRequest(plugin, cni.CommandAdd, a))
		p.recordAnswer(r)
		if !r.succeeded() || r.document() == nil {
			p.skip("needs the preceding plugin %s to work, but it failed: %s", plugin.text("type"), r)
		}
		a.previous = r.document()
	}
	a.mentioned = p.filesMentioning(a)
}

func (p *caseEnv) versionRequest(version string) *request {
	r := p.deriveRequest(p.config, cni.CommandVersion, nil)
	r.config = document{"cniVersion": version}
	return r
}

// gcRequest returns a GC request that lists the valid attachments under both keys, as libcni does.
func (p *caseEnv) gcRequest(valid ...*attachment) *request {
	r := p.deriveRequest(p.config, cni.CommandGC, nil)
	list := []any{}
	for _, a := range valid {
		list = append(list, map[string]any{"containerID": a.id, "ifname": a.ifname})
	}
	r.config["cni.dev/valid-attachments"], r.config["cni.dev/attachments"] = list, list
	return r
}

func (p *caseEnv) executable(r *request) (string, error) {
	if path, err := findExecutable(r.plugin, p.path); err == nil {
		return path, nil
	}
	return findExecutable(r.plugin, p.target.Path)
}

// reply is the outcome of one plugin call.
type reply struct {
	plugin, command string
	stdout, stderr  []byte
	exit            int  // -1: killed by a signal
	timedOut        bool // the answer did not arrive in time
	tooLong         bool // it printed too much
	took, limit     time.Duration
}

// do calls the plugin inside the node, and aborts the case if call returns an error.
func (p *caseEnv) do(r *request) reply {
	got, err := p.call(r)
	p.must(err)
	return got
}

// call calls the plugin. An error is a failure of the kit or an [abort]; the plugin's own failure is in the reply.
// It is safe for concurrent use.
func (p *caseEnv) call(r *request) (reply, error) {
	ctx, cancel := p.withTimeout(p.ctx, p.options.Timeout)
	defer cancel()

	began := time.Now()
	got := reply{plugin: r.plugin, command: r.env["CNI_COMMAND"], limit: p.options.Timeout}
	err := p.skipIfHanging(got)
	if err != nil {
		return got, err
	}

	finish := p.trackOccupancy(r)
	if p.target.Handler != nil && r.plugin == p.target.Plugin {
		err = p.serve(ctx, r, &got)
	} else {
		err = p.execute(ctx, r, &got)
	}
	got.timedOut = ctx.Err() != nil
	got.took = time.Since(began)

	p.log(r, got)
	if got.timedOut && p.ctx.Err() == nil {
		p.note("%s gave no answer within %s; if the plugin is just slow, raise -timeout or Options.Timeout",
			got.what(), got.limit)
	}
	return got, cmp.Or(err, finish(got))
}

// log appends a call to the case's calls.txt if Options.Keep is set.
func (p *caseEnv) log(r *request, got reply) {
	if p.options.Keep == "" {
		return
	}

	f, err := os.OpenFile(filepath.Join(p.caseDir, "calls.txt"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err == nil {
		_, err = fmt.Fprintf(f, "%s\nenvironment: %q\nstandard input: %s\n%s\n\n", got.what(), p.environ(r), r.input(), got)
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		p.note("cannot save a call of %s: %v", got.what(), err)
	}
}

// serve runs Target.Handler in this process.
func (p *caseEnv) serve(ctx context.Context, r *request, got *reply) error {
	return got.capture(ctx, func(ctx context.Context, stdout, stderr io.Writer) error {
		process := cni.Process{Env: p.environ(r), Stdin: bytes.NewReader(r.input()), Stdout: stdout, Stderr: stderr}
		return p.node.Do(func() error {
			got.exit = process.Run(ctx, p.target.Handler)
			return nil
		})
	})
}

// execute runs the executable, and kills its process group when ctx ends.
func (p *caseEnv) execute(ctx context.Context, r *request, got *reply) error {
	path, err := p.executable(r)
	if err != nil {
		return err
	}

	return got.capture(ctx, func(ctx context.Context, stdout, stderr io.Writer) error {
		cmd := p.node.Command(ctx, path)
		cmd.Env = p.environ(r)
		cmd.Stdin = bytes.NewReader(r.input())
		cmd.Stdout, cmd.Stderr = stdout, stderr
		cmd.WaitDelay = time.Second
		ownGroup(cmd.Cmd)

		err := p.run(cmd)
		got.exit = cmd.ProcessState.ExitCode()
		var exited *exec.ExitError
		if errors.As(err, &exited) || errors.Is(err, exec.ErrWaitDelay) || ctx.Err() != nil {
			return nil
		}
		return err
	})
}

// capture stores a call's stdout and stderr, and cancels a call that prints too much.
func (r *reply) capture(ctx context.Context, call func(ctx context.Context, stdout, stderr io.Writer) error) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)

	stdout, stderr := limitedOutput{cancel: end}, limitedOutput{cancel: end}
	err := call(ctx, &stdout, &stderr)
	r.stdout, r.stderr = stdout.text.Bytes(), stderr.text.Bytes()
	r.tooLong = errors.Is(context.Cause(ctx), errOutputTooLong)
	return err
}

// outputLimit is the maximum output of a plugin in one call, in bytes.
const outputLimit = 1 << 20

var errOutputTooLong = errors.New("too much output")

// limitedOutput collects what a plugin prints, and cancels the call if that exceeds outputLimit.
type limitedOutput struct {
	text   bytes.Buffer
	cancel context.CancelCauseFunc
}

// Write implements [io.Writer].
func (o *limitedOutput) Write(b []byte) (int, error) {
	if o.text.Len()+len(b) > outputLimit {
		o.cancel(errOutputTooLong)
		return 0, errOutputTooLong
	}
	return o.text.Write(b)
}

// what names the call, such as "bridge ADD".
func (r reply) what() string { return strings.TrimSpace(r.plugin + " " + r.command) }

func (r reply) succeeded() bool { return r.exit == 0 && !r.timedOut && !r.tooLong }

// document returns standard output if that is exactly one JSON object.
func (r reply) document() document {
	d, _ := parseDocument(r.stdout)
	return d
}

// failure returns the error document; ok is false without an error document.
func (r reply) failure() (code int64, msg string, ok bool) {
	d := r.document()
	number, isNumber := d["code"].(json.Number)
	msg, isText := d["msg"].(string)
	if !isNumber || !isText {
		return 0, msg, false
	}

	code, err := number.Int64()
	return code, msg, err == nil
}

// wellFormed reports whether the plugin either succeeded or failed with an error document.
func (r reply) wellFormed() bool {
	_, _, failed := r.failure()
	return (r.exit == 0 && !r.timedOut) || (r.exit > 0 && failed)
}

// errorText returns the whole text of the error.
func (r reply) errorText() string {
	d := r.document()
	return d.text("msg") + " " + d.text("details")
}

// String returns the observed answer, shortened.
func (r reply) String() string {
	var s strings.Builder
	switch {
	case r.timedOut:
		fmt.Fprintf(&s, "no answer within %s", r.limit)
	case r.tooLong:
		fmt.Fprintf(&s, "%s printed more than %d MB, and was killed", r.plugin, outputLimit>>20)
	case r.exit < 0:
		s.WriteString("killed by a signal")
	default:
		fmt.Fprintf(&s, "exit status %d", r.exit)
	}

	if out := bytes.TrimSpace(r.stdout); len(out) > 0 {
		fmt.Fprintf(&s, ", stdout %s", shortened(string(out)))
	} else {
		s.WriteString(", nothing on stdout")
	}
	if r.document() == nil && len(bytes.TrimSpace(r.stderr)) > 0 {
		fmt.Fprintf(&s, ", stderr %s", shortened(string(bytes.TrimSpace(r.stderr))))
	}
	return s.String()
}

// seenLimit is the maximum length of a text in an outcome, in bytes.
const seenLimit = 400

// shortened collapses s to one printable line and truncates it after seenLimit bytes.
func shortened(s string) string {
	s = strings.Join(strings.Fields(s), " ")
	if len(s) > seenLimit {
		s = strings.ToValidUTF8(s[:seenLimit], "") + "…" // the cut may be inside a character
	}
	return printable(s)
}

func (p *caseEnv) run(cmd *Cmd) error {
	if err := p.inNode(cmd.Cmd.Start); err != nil {
		return notExecuted(cmd.Path, err)
	}
	return cmd.Wait()
}

// inNode runs fn in the node, with the mounts of the case if it has its own.
func (p *caseEnv) inNode(fn func() error) error {
	if p.mounts == nil {
		return p.node.Do(fn)
	}
	return p.mounts.Do(fn)
}

// notExecuted explains an error of execve(2), which is the same for a missing file and a missing interpreter.
func notExecuted(path string, err error) error {
	if target, e := filepath.EvalSymlinks(path); e == nil {
		path = target // the file to repair
	}

	head, e := firstLine(path)
	if e != nil {
		return err
	}
	return fmt.Errorf("%s cannot be executed: %s: %w", path, whyNotExecuted(head, err), err)
}

// whyNotExecuted turns an error from exec into its likely cause and a fix. head is the first line of the file.
func whyNotExecuted(head string, err error) string {
	script := strings.HasPrefix(head, "#!")
	interpreter, _, _ := strings.Cut(strings.Trim(strings.TrimPrefix(head, "#!"), " \t\n"), " ")
	switch {
	case script && strings.HasSuffix(head, "\r\n"):
		return fmt.Sprintf("it has CRLF line endings, so its #! line names the interpreter %q; convert it to LF", interpreter)
	case errors.Is(err, fs.ErrNotExist) && script:
		return fmt.Sprintf("the interpreter %s in its #! line does not exist; install it, or use another",
			interpreter)
	case errors.Is(err, fs.ErrNotExist):
		return "its dynamic loader is missing; link it statically (in Go with CGO_ENABLED=0), or install the loader"
	case errors.Is(err, fs.ErrPermission):
		return "this user may not execute it or its interpreter; check the permissions of both and of their directories, " +
			"and look for a noexec mount"
	case errors.Is(err, syscall.ENOEXEC) && strings.HasPrefix(head, "\x7fELF"):
		return "it was built for another architecture; build it for GOARCH=" + runtime.GOARCH
	case errors.Is(err, syscall.ENOEXEC):
		return "it is not an executable file and does not name an interpreter; begin it with #!/bin/sh, or the like"
	}
	return "the kernel refuses it"
}

// firstLine reads the same part of a file as the kernel: 256 bytes (BINPRM_BUF_SIZE of linux/binfmts.h).
func firstLine(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer func() { _ = f.Close() }()

	line, _ := bufio.NewReaderSize(f, 256).ReadSlice('\n') // a longer one is cut off
	return string(line), nil
}

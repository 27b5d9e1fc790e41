package cni

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/callbacks"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/wait"
)

// Builtin is an [Executor] with plugins that are linked into the program, by type.
// It must not be changed while in use.
type Builtin map[string]Handler

var _ Executor = Builtin(nil)

// Execute calls the handler, on the calling goroutine. The error of a handler never
// matches [ErrPluginNotFound], which would mean that the handler did not run.
func (b Builtin) Execute(ctx context.Context, plugin string, inv Invocation) ([]byte, error) {
	h, ok := b[plugin]
	if !ok {
		return nil, fmt.Errorf("execute plugin %q: %w: it is not built in", plugin, ErrPluginNotFound)
	}

	out, err := h.Handle(ctx, inv)
	if !callbacks.HistoryOf(ctx).DelFailed { // see errorForRuntime
		err = inv.Command.reworded(err)
	}
	return out, maskNotFound(err)
}

// Executors tries executors in order and returns the answer of the first that does not
// fail with [ErrPluginNotFound]. If no executor has the plugin, the error of the last
// one is returned.
type Executors []Executor

var _ Executor = Executors(nil)

// Execute tries the executors in order.
func (x Executors) Execute(ctx context.Context, plugin string, inv Invocation) ([]byte, error) {
	err := fmt.Errorf("execute plugin %q: %w: the list of executors is empty", plugin, ErrPluginNotFound)
	for _, executor := range x {
		var out []byte
		out, err = executor.Execute(ctx, plugin, inv)
		if !errors.Is(err, ErrPluginNotFound) {
			return out, err
		}
	}
	return nil, err
}

// Exec is the [Executor] that runs executables found in the invocation's Path, with
// only the invocation's environment. The zero value is ready to use.
//
// When the context is canceled, the plugin and its children, which have their own process
// group on Unix, get SIGTERM and, after Grace, SIGKILL. Execute then returns within
// about 200 ms, even if a process that left the group holds standard output open or
// Stderr blocks. If the plugin has exited but a child has not, Execute waits at most
// Grace for each of the two output streams.
//
// On Linux the plugin is killed when its parent process exits. A plugin that prints more
// than 16 MiB is also stopped, and the error says so. If a signal kills the plugin, its
// group gets SIGKILL, so that a delegate cannot race with the DEL that follows.
//
// Processes are started by the calling goroutine, which may be locked to a thread
// in another network namespace.
type Exec struct {
	Grace time.Duration // between SIGTERM and SIGKILL; default 1s

	// Stderr receives the standard error of the plugins; default os.Stderr. Each call
	// of Execute writes sequentially, so Stderr must be safe for concurrent use if the
	// Exec is used concurrently. A blocked write does not block Execute and may
	// continue after Execute has returned.
	Stderr io.Writer
}

var _ Executor = Exec{}

// Execute runs the plugin and returns its output for ADD, where it must be a JSON object, and for VERSION.
// Other commands have no result: their output is logged. The error of a plugin that printed an error document is that
// [*Error]. If the plugin was started, errors.As also finds an [*exec.ExitError] with its exit status and the last 2
// KiB of its standard error.
func (x Exec) Execute(ctx context.Context, plugin string, inv Invocation) ([]byte, error) {
	path, err := FindPlugin(plugin, inv.Path)
	if err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("execute plugin %q: %w", plugin, err)
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	runtime.LockOSThread() // dieWithParent needs this thread to outlive the plugin
	defer runtime.UnlockOSThread()

	run, err := x.start(ctx, path, inv, cancel)
	if err != nil {
		return nil, inv.Command.reworded(fmt.Errorf("execute plugin %q: %w", plugin, err))
	}

	waitErr := run.wait(ctx)
	out, err := run.outcome(ctx, waitErr, inv)
	if e := (*Error)(nil); errors.As(err, &e) && run.cmd.ProcessState != nil {
		e.err = errors.Join(run.exitError(), e.err)
	}
	return out, err
}

// run is one execution of a plugin, with its captured output.
type run struct {
	cmd              *exec.Cmd
	stdout           output
	stderr           tail
	outPipe, errPipe *pipe
}

// margin is the extra time allowed for copying output after its deadline.
const margin = 100 * time.Millisecond

// start starts the executable. It retries for about a second while the file is open for
// writing (ETXTBSY): the file is being installed, or a process that was forked in the
// meantime has not yet called exec.
func (x Exec) start(ctx context.Context, path string, inv Invocation, end context.CancelFunc) (*run, error) {
	const pause = 20 * time.Millisecond
	var busy error
	for tries := 50; ; tries-- {
		r, err := x.prepare(ctx, path, inv)
		if err != nil {
			return nil, err
		}
		r.stdout.cancel = end

		err = r.cmd.Start()
		r.outPipe.startCopying(err == nil)
		r.errPipe.startCopying(err == nil)
		switch {
		case errors.Is(err, syscall.ETXTBSY) && tries > 0:
			busy = err
		case err != nil && busy != nil:
			return nil, fmt.Errorf("%w (%w)", busy, err)
		default:
			return r, err
		}

		wait.Sleep(ctx, pause) // if ctx is canceled, the next Start reports it
	}
}

// prepare builds the command and its output pipes. The caller must call startCopying on both pipes, even if the
// command fails to start.
func (x Exec) prepare(ctx context.Context, path string, inv Invocation) (*run, error) {
	if x.Stderr == nil {
		x.Stderr = inv.Command.stderr(os.Stderr)
	}

	r := &run{cmd: exec.CommandContext(ctx, path), stderr: tail{w: x.Stderr}}
	var err error
	if r.outPipe, err = openPipe(&r.stdout); err != nil {
		return nil, err
	}
	if r.errPipe, err = openPipe(&r.stderr); err != nil {
		r.outPipe.startCopying(false) // no process was started, so this closes the pipe
		return nil, err
	}

	r.cmd.Env = inv.environ()
	r.cmd.Stdin = bytes.NewReader(inv.Config)
	r.cmd.Stdout = r.outPipe.write
	r.cmd.Stderr = r.errPipe.write
	r.cmd.WaitDelay = x.Grace
	if x.Grace <= 0 {
		r.cmd.WaitDelay = time.Second
	}
	isolate(r.cmd)
	return r, nil
}

// wait waits for the process and its standard output. It gives up WaitDelay after the context
// is canceled or the process exits, whichever comes first. os/exec then kills the process,
// and wait kills its children.
func (r *run) wait(ctx context.Context) error {
	ends := make(chan time.Time, 2)
	defer context.AfterFunc(ctx, func() { ends <- time.Now() })()

	err := r.cmd.Wait()
	ends <- time.Now()

	limit := r.cmd.WaitDelay
	remaining := limit - time.Since(<-ends)
	if !r.outPipe.wait(remaining) || ctx.Err() != nil {
		limit = margin
	}
	<-r.outPipe.copied // its writer does not block

	if ctx.Err() != nil || r.cmd.ProcessState.ExitCode() < 0 { // negative: killed by a signal
		killGroup(r.cmd.Process)
	}

	if !r.errPipe.wait(limit) {
		r.errPipe.wait(margin) // only a blocked write continues after that
	}
	_, _ = r.outPipe.read.Close(), r.errPipe.read.Close()

	if errors.Is(err, exec.ErrWaitDelay) {
		return nil // it succeeded, and a child holds its standard input
	}
	return err
}

// environ returns the environment of a plugin: Env and the variables of the protocol.
func (inv Invocation) environ() []string {
	env := slices.DeleteFunc(slices.Clone(inv.Env), func(entry string) bool {
		key, _, _ := strings.Cut(entry, "=")
		return isProtocolVariable(key)
	})

	for _, v := range []struct{ key, value string }{
		{"CNI_COMMAND", string(inv.Command)},
		{"CNI_CONTAINERID", inv.ContainerID},
		{"CNI_NETNS", inv.NetNS},
		{"CNI_IFNAME", inv.IfName},
		{"CNI_ARGS", inv.Args},
		{"CNI_PATH", strings.Join(inv.Path, string(os.PathListSeparator))},
	} {
		if v.value != "" {
			env = append(env, v.key+"="+v.value)
		}
	}
	return env
}

func isProtocolVariable(key string) bool {
	variables := []string{"CNI_COMMAND", "CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_ARGS", "CNI_PATH"}
	return slices.Contains(variables, key)
}

// FindPlugin returns the absolute path of the executable that [Exec] runs for a plugin: the
// first one in the directories. If it is missing, the error matches [ErrPluginNotFound].
func FindPlugin(plugin string, dirs []string) (string, error) {
	if fault := names.Plugin(plugin); fault != "" {
		return "", Errorf(CodeInvalidConfig, "execute plugin: type %q %s", plugin, fault)
	}

	notExecutable := ""
	for _, dir := range dirs {
		dir, err := filepath.Abs(dir) // a bare name would be looked up in $PATH
		if err != nil {
			return "", fmt.Errorf("execute plugin %q: %w", plugin, err)
		}

		for _, suffix := range executableSuffixes() {
			path := filepath.Join(dir, plugin) + suffix
			info, err := os.Stat(path)
			switch {
			case err != nil || info.IsDir():
			case executable(info):
				return path, nil
			case notExecutable == "":
				notExecutable = path
			}
		}
	}

	if notExecutable != "" {
		return "", fmt.Errorf("execute plugin %q: %w: %s is not executable", plugin, ErrPluginNotFound, notExecutable)
	}
	if len(dirs) == 0 {
		return "", fmt.Errorf("execute plugin %q: %w: CNI_PATH is empty", plugin, ErrPluginNotFound)
	}
	return "", fmt.Errorf("execute plugin %q: %w: it is not in CNI_PATH (%s)",
		plugin, ErrPluginNotFound, strings.Join(dirs, ", "))
}

// outcome returns the plugin's result or error, given the error from wait. Exit status 0
// counts as success even if the context was canceled.
func (r *run) outcome(ctx context.Context, err error, inv Invocation) ([]byte, error) {
	plugin := filepath.Base(r.cmd.Path)
	if r.stdout.tooLong {
		return nil, Errorf(CodeInternal,
			"execute plugin %q: it was killed because it printed more than %d bytes to standard output", plugin, maxOutput)
	}

	out := bytes.TrimSpace(r.stdout.kept.Bytes())
	reported := errorIn(out)
	if r.cmd.ProcessState.Success() && (err == nil || ctx.Err() != nil) {
		return r.checkOutput(plugin, out, reported, inv)
	}

	if ctxErr := ctx.Err(); ctxErr != nil {
		if reported != nil {
			return nil, fmt.Errorf("execute plugin %q: %w: it reported: %w", plugin, ctxErr, reported)
		}
		return nil, fmt.Errorf("execute plugin %q: %w: %w", plugin, ctxErr, r.exitError())
	}
	if reported != nil {
		return nil, reported
	}

	e := Errorf(CodeInternal, "execute plugin %q: %w without an error document", plugin, err)
	if len(out) > 0 {
		e.addDetail("standard output: " + describeJSON(out))
	}
	if text := r.stderr.String(); text != "" {
		e.addDetail("standard error: " + text)
	}
	return nil, inv.Command.reworded(e)
}

// exitError returns the exit status with the tail of standard error.
func (r *run) exitError() error {
	return &exec.ExitError{ProcessState: r.cmd.ProcessState, Stderr: []byte(r.stderr.String())}
}

// checkOutput interprets the output of a plugin that exited with status 0.
func (r *run) checkOutput(plugin string, out []byte, reported *Error, inv Invocation) ([]byte, error) {
	if reported != nil && reported.Code != 0 && reported.Msg != "" {
		return nil, reported // an error document counts despite exit status 0
	}

	if inv.Command != CommandAdd && inv.Command != CommandVersion {
		if len(out) > 0 {
			inv.logger().Warn("ignoring plugin output for a command that has no result",
				"plugin", plugin, "command", string(inv.Command), "output", shorten(string(out), 200))
		}
		return nil, nil
	}

	if _, err := readFields("", out); err != nil {
		return nil, Errorf(CodeDecode, "execute plugin %q: read its result: %w", plugin, err)
	}
	return out, nil
}

// errorIn returns the error document in the output of a plugin, nil if the output is
// not an error document.
func errorIn(out []byte) *Error {
	var e Error
	if json.Unmarshal(out, &e) != nil {
		return nil
	}
	if e.Code == 0 && e.Msg == "" {
		return nil
	}
	return &e
}

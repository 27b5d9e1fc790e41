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
	"sync"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/names"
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
	return out, sealed(err)
}

// Executors tries executors in order and returns the answer of the first that does not
// fail with [ErrPluginNotFound]. If no executor has the plugin, the error of the last
// one is returned.
type Executors []Executor

var _ Executor = Executors(nil)

// Execute tries the executors in order.
func (x Executors) Execute(ctx context.Context, plugin string, inv Invocation) ([]byte, error) {
	err := fmt.Errorf("execute plugin %q: %w: there is no executor", plugin, ErrPluginNotFound)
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
// When the context ends, the plugin and its children, which form a process group of
// their own on Unix, get SIGTERM and, after Grace, SIGKILL. Execute then returns within
// some 200 ms, even if a process that left the group holds standard output open or
// Stderr blocks. If the plugin has ended but a child has not, Execute waits at most
// Grace for each of the two outputs. On Linux the plugin is killed when the process
// that executes it ends. A plugin that prints more than 16 MiB is also ended, and the
// error reports this. If a signal ends the plugin, its group gets SIGKILL, so that a
// delegate does not continue beside the following DEL.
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

// Execute runs the plugin and returns its output for ADD, where it must be a JSON object, and
// for VERSION. Other commands have no result: their output is logged. The error of a plugin that printed an error document is that [*Error].
// If the plugin was started, errors.As also finds an [*exec.ExitError] with its exit status and the last 2 KiB of its standard error.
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
	runtime.LockOSThread() // for dieWithParent: the thread stays as long as the process
	defer runtime.UnlockOSThread()
	run, err := x.start(ctx, path, inv, cancel)
	if err != nil {
		return nil, fmt.Errorf("execute plugin %q: %w", plugin, err)
	}
	out, err := run.verdict(ctx, run.wait(ctx), inv)
	if e := (*Error)(nil); errors.As(err, &e) && run.cmd.ProcessState != nil {
		e.err = errors.Join(run.exit(), e.err)
	}
	return out, err
}

// run is one process of a plugin.
type run struct {
	cmd    *exec.Cmd
	stdout output
	stderr *stderr
}

// maxOutput is far above the size of a result: an interface, an address and a route take 300
// bytes.
const maxOutput = 16 << 20

// output keeps the standard output of a plugin, and ends the plugin when the output is
// too long.
type output struct {
	kept    bytes.Buffer
	end     context.CancelFunc
	tooLong bool
}

func (o *output) Write(p []byte) (int, error) {
	if o.tooLong = o.tooLong || o.kept.Len()+len(p) > maxOutput; o.tooLong {
		o.end()
		return len(p), nil
	}
	return o.kept.Write(p)
}

// margin is the time that copying of output may take after its deadline.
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
		r.stdout.end = end
		err = r.cmd.Start()
		r.stderr.begin(err == nil)
		switch {
		case errors.Is(err, syscall.ETXTBSY) && tries > 0:
			busy = err
		case err != nil && busy != nil:
			return nil, fmt.Errorf("%w (%w)", busy, err)
		default:
			return r, err
		}
		select {
		case <-ctx.Done(): // Start reports it
		case <-time.After(pause):
		}
	}
}

func (x Exec) prepare(ctx context.Context, path string, inv Invocation) (*run, error) {
	if x.Stderr == nil {
		x.Stderr = inv.Command.stderr(os.Stderr)
	}
	stderr, err := openStderr(x.Stderr)
	if err != nil {
		return nil, err
	}
	r := &run{cmd: exec.CommandContext(ctx, path), stderr: stderr}
	r.cmd.Env = inv.environ()
	r.cmd.Stdin = bytes.NewReader(inv.Config)
	r.cmd.Stdout = &r.stdout
	r.cmd.Stderr = stderr.write
	r.cmd.WaitDelay = x.Grace
	if x.Grace <= 0 {
		r.cmd.WaitDelay = time.Second
	}
	isolate(r.cmd)
	return r, nil
}

// wait waits for the process. os/exec limits the wait to WaitDelay after the end of the
// context or of the process, whichever is first, and then kills the process; wait kills
// the processes that it started.
func (r *run) wait(ctx context.Context) error {
	err := r.cmd.Wait()
	ended, delayed := ctx.Err() != nil, errors.Is(err, exec.ErrWaitDelay)
	if ended || r.cmd.ProcessState.ExitCode() < 0 {
		killGroup(r.cmd.Process)
	}
	limit := r.cmd.WaitDelay
	if ended || delayed { // it has passed
		limit = margin
	}
	r.stderr.end(limit)
	if delayed {
		return nil // it succeeded, and a child holds its standard output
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
	switch key {
	case "CNI_COMMAND", "CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_ARGS", "CNI_PATH":
		return true
	}
	return false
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
	return "", fmt.Errorf("execute plugin %q: %w: it is not in CNI_PATH (%s)", plugin, ErrPluginNotFound, strings.Join(dirs, ", "))
}

// stderr is the standard error of a process and its children: a pipe whose text is
// copied to a writer, with the end of the text kept. Package os/exec has such a pipe,
// too, but waits for a writer that blocks.
type stderr struct {
	tail
	read, write *os.File
	copied      chan struct{} // closed when the copying has ended
}

func openStderr(w io.Writer) (*stderr, error) {
	read, write, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	return &stderr{tail: tail{w: w}, read: read, write: write, copied: make(chan struct{})}, nil
}

// begin is called after the start of the process: from then on only the process holds
// the write end of the pipe. A process that did not start does not need the pipe.
func (s *stderr) begin(started bool) {
	_ = s.write.Close()
	if !started {
		_ = s.read.Close()
		return
	}
	go func() {
		defer close(s.copied)
		_, _ = io.Copy(&s.tail, s.read)
	}()
}

// end waits for the end of the copying, at most for the limit and a margin. Only a
// blocked write continues after that.
func (s *stderr) end(limit time.Duration) {
	select {
	case <-s.copied:
	case <-time.After(limit):
	}
	_ = s.read.Close() // ends a read at once
	select {
	case <-s.copied:
	case <-time.After(margin):
	}
}

// tail copies text to a writer and keeps the end of it for an error message.
type tail struct {
	w io.Writer // used by Write only

	mu   sync.Mutex
	kept []byte
}

const tailSize = 2048

// Write never fails: a plugin must not end because its log cannot be written.
func (t *tail) Write(p []byte) (int, error) {
	t.keep(p)
	_, err := t.w.Write(p)
	if err != nil && !errors.Is(err, io.ErrShortWrite) {
		t.w = io.Discard
	}
	return len(p), nil
}

func (t *tail) keep(p []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.kept = append(t.kept, p...)
	if drop := len(t.kept) - tailSize; drop > 0 {
		t.kept = append(t.kept[:0], t.kept[drop:]...)
	}
}

func (t *tail) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return strings.TrimSpace(strings.ToValidUTF8(string(t.kept), ""))
}

// verdict returns the result or the error of a process that ended with err. A process
// that exits with 0 has succeeded, also after the end of the context.
func (r *run) verdict(ctx context.Context, err error, inv Invocation) ([]byte, error) {
	plugin := filepath.Base(r.cmd.Path)
	if r.stdout.tooLong {
		return nil, Errorf(CodeInternal, "execute plugin %q: it was ended, because it printed more than %d bytes to standard output", plugin, maxOutput)
	}
	out := bytes.TrimSpace(r.stdout.kept.Bytes())
	reported := errorIn(out)
	if r.cmd.ProcessState.Success() && (err == nil || ctx.Err() != nil) {
		return r.success(plugin, out, reported, inv)
	}
	if ctxErr := ctx.Err(); ctxErr != nil {
		if reported != nil {
			return nil, fmt.Errorf("execute plugin %q: %w: it reported: %w", plugin, ctxErr, reported)
		}
		return nil, fmt.Errorf("execute plugin %q: %w: %w", plugin, ctxErr, r.exit())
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
	return nil, e
}

// exit describes the end of the process.
func (r *run) exit() error {
	return &exec.ExitError{ProcessState: r.cmd.ProcessState, Stderr: []byte(r.stderr.String())}
}

func (r *run) success(plugin string, out []byte, reported *Error, inv Invocation) ([]byte, error) {
	if reported != nil && reported.Code != 0 && reported.Msg != "" {
		return nil, reported // but the plugin did not exit with a code
	}
	if inv.Command != CommandAdd && inv.Command != CommandVersion {
		if len(out) > 0 {
			inv.logger().Warn("plugin printed where the specification has no result",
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
	if json.Unmarshal(out, &e) != nil || e.Code == 0 && e.Msg == "" {
		return nil
	}
	return &e
}

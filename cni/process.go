package cni

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/callbacks"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/wait"
)

// Main serves the invocation of the running process, and exits. It is the whole main
// function of a plugin.
//
// SIGTERM and SIGINT cancel the context, so that a handler can undo its steps and
// report; a second signal kills the process at once. While the handler runs, standard
// output is redirected to standard error, for the process and, on Unix, for its
// children too.
//
// Without CNI_PATH, which runtimes may omit, delegates are searched in the directory of
// the executable.
func Main(h Handler) {
	growStack(-1)

	//nolint:forbidigo // a process starts here
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	context.AfterFunc(ctx, stop)
	ignoreBrokenPipes()

	stdout, err := guardStdout()
	if err != nil {
		stdout = os.Stdout // we can still serve the request, without the redirection
	}

	p := Process{Env: withPath(os.Environ(), os.Args[0]), Stdin: os.Stdin, Stdout: stdout, Stderr: os.Stderr}
	code := p.Run(callbacks.WithHistory(ctx), retryDel{h})
	os.Exit(code)
}

// growStack makes the runtime grow the stack at once to the size that a request needs. Otherwise it grows in several
// steps deep inside the request, and each step reads the frame tables of all callers from pages of the executable that
// are not mapped yet.
//
//go:noinline
func growStack(at int) byte {
	if at < 0 {
		return 0 // the frame exists, but is not written
	}
	var frame [48 << 10]byte
	return frame[at]
}

// Main serves the plugin that has the name of the executable, as [Main] does, so that one file can serve
// several plugins through links with their names. Under any other name it calls otherwise, such as the main
// function of a node agent, unless a runtime calls the program. If otherwise is nil, it fails with an error
// that lists the names.
//
// containerd runs the type loopback for each pod, so a plugin such as cnikit-loopback also serves that name.
func (b Builtin) Main(otherwise func()) {
	name := strings.TrimSuffix(filepath.Base(os.Args[0]), ".exe")
	h, ok := b.forExecutable(name)
	switch {
	case ok:
		Main(h)
	case otherwise != nil && os.Getenv("CNI_COMMAND") == "":
		otherwise()
	default:
		Main(misnamed{name: name, plugins: slices.Sorted(maps.Keys(b))})
	}
}

// forExecutable returns the plugin that an executable of that name serves. If several could serve loopback, ADD and DEL
// must agree on one, so it is the first by name.
func (b Builtin) forExecutable(name string) (Handler, bool) {
	if h, ok := b[name]; ok || name != "loopback" {
		return h, ok
	}

	for _, plugin := range slices.Sorted(maps.Keys(b)) {
		if strings.HasSuffix(plugin, "-loopback") {
			return b[plugin], true
		}
	}
	return nil, false
}

// misnamed is the handler of an executable whose name is not one of its plugins.
type misnamed struct {
	name    string
	plugins []string
}

func (m misnamed) Handle(context.Context, Invocation) ([]byte, error) {
	return nil, Errorf(CodeInvalidEnvironment,
		"the executable is called %q; rename or symlink it to the name of one of its plugins: %s",
		m.name, strings.Join(m.plugins, ", "))
}

// withPath defaults CNI_PATH to the executable's directory. It does nothing if the executable's
// path is relative.
func withPath(env []string, executable string) []string {
	has := slices.ContainsFunc(env, func(entry string) bool {
		return strings.HasPrefix(entry, "CNI_PATH=") && entry != "CNI_PATH="
	})
	if has || !filepath.IsAbs(executable) {
		return env
	}

	env = slices.DeleteFunc(env, func(entry string) bool { return entry == "CNI_PATH=" })
	return append(env, "CNI_PATH="+filepath.Dir(executable))
}

// Process has the environment and the streams of an executed plugin. It is [Main] with all inputs injected, for tests
// and for programs that serve as plugins only sometimes.
type Process struct {
	Env            []string  // "KEY=value"; if a key is repeated, the first entry wins
	Stdin          io.Reader // nil: empty
	Stdout, Stderr io.Writer // nil: discarded
}

// Run serves one invocation: it reads the environment and Stdin, calls the handler and
// writes exactly one JSON document to Stdout: the result, which only ADD and VERSION
// have, or an error document. It returns the exit code, 0 for success.
//
// Without CNI_COMMAND, Stdin is not read, and the plugin describes itself on Stderr. That
// is an error only if a variable names an attachment; otherwise the caller is a person, or
// a runtime such as Nomad that looks for a version, and Stdout stays empty.
//
// Invocation.Log writes to Stderr. More than 16 MiB on Stdin are refused.
func (p Process) Run(ctx context.Context, h Handler) int {
	p = p.withDefaults()
	inv := p.invocation()

	doc, err := p.serve(ctx, h, &inv)
	if err != nil {
		failed := errorForRuntime(ctx, err, inv)
		if asksForDescription(inv) && failed.Code == CodeInvalidEnvironment && failed.Details != "" {
			fmt.Fprintln(p.Stderr, failed.Details)
			return 0
		}

		doc, _ = json.Marshal(failed) // cannot fail: only strings and a number
		if inv.Command == "" {
			fmt.Fprintf(p.Stderr, "%s\n%s\n", failed.Msg, failed.Details)
		}
	}

	if len(doc) > 0 {
		if _, err := p.Stdout.Write(append(doc, '\n')); err != nil {
			fmt.Fprintf(p.Stderr, "write result: %v\n", err)
			return 1
		}
	}

	if err != nil {
		return 1
	}
	return 0
}

// asksForDescription reports whether the caller set no variable of the protocol. CNI_PATH
// doesn't count, because Nomad and users of cnitool have it in their own environment.
func asksForDescription(inv Invocation) bool {
	return inv.Command == "" && inv.ContainerID == "" && inv.NetNS == "" && inv.IfName == "" && inv.Args == ""
}

// errorForRuntime converts err to the form that the runtime expects, which most errors
// already have. It rewords a DEL error, even one from a delegate, so that the runtime does
// not mistake it for success. A skel callback may rely on that mistake, and its pods could
// never be deleted without it, so its error stays as it is.
func errorForRuntime(ctx context.Context, err error, inv Invocation) *Error {
	e := AsError(err)
	e = e.report(cmp.Or(e.CNIVersion, peekVersion(inv.Config, newestVersion())))
	if inv.Command == CommandDel && !callbacks.HistoryOf(ctx).DelFailed {
		e.Msg, e.Details = rewordDelError(e.Msg), rewordDelError(e.Details)
	}
	return e
}

func (p Process) withDefaults() Process {
	if p.Stdin == nil {
		p.Stdin = strings.NewReader("")
	}
	if p.Stdout == nil {
		p.Stdout = io.Discard
	}
	if p.Stderr == nil {
		p.Stderr = io.Discard
	}
	return p
}

// serve reads Stdin into inv.Config, calls the handler, and checks that its answer is fit for standard output.
func (p Process) serve(ctx context.Context, h Handler, inv *Invocation) (doc []byte, err error) {
	if inv.Command != "" {
		if inv.Config, err = readRequest(ctx, inv.Command, p.Stdin); err != nil {
			return nil, err
		}
		inv.Config, _ = document.Parse(inv.Config) // the handler reports parse errors
		if err := inv.Validate(); err != nil {
			return nil, err
		}
	}

	err = recoverPanic(inv.Log, func() (err error) {
		doc, err = h.Handle(document.WithMemo(ctx), *inv)
		return err
	})
	if err != nil {
		return nil, err
	}
	return doc, checkDocument(doc, inv.Command)
}

// checkDocument checks that the answer of a handler can go to standard output.
func checkDocument(doc []byte, command Command) error {
	hasResult := command == CommandAdd || command == CommandVersion
	if hasResult != (len(doc) > 0) {
		return Errorf(CodeInternal,
			"the handler answered %s with %d bytes; ADD and VERSION must return JSON, and other commands nothing",
			command, len(doc))
	}
	if hasResult && !json.Valid(doc) {
		return Errorf(CodeInternal, "the handler answered %s with %s", command, describeJSON(doc))
	}
	return nil
}

// maxInput is the limit for standard input, in bytes. A GC request of this size lists more than 50,000 attachments.
const maxInput = 16 << 20

// versionRequestTime is how long VERSION waits for its request. People and scripts send none, and leave stdin open.
const versionRequestTime = 2 * time.Second

// readRequest reads standard input, which is optional for VERSION.
func readRequest(ctx context.Context, command Command, stdin io.Reader) ([]byte, error) {
	if command != CommandVersion {
		return readAll(ctx, stdin)
	}

	limited, cancel := context.WithTimeout(ctx, versionRequestTime)
	defer cancel()

	request, err := readAll(limited, stdin)
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		return nil, nil
	}
	return request, err
}

// readAll reads a stream to its end, or until the context ends, because a runtime may
// never close the stream.
func readAll(ctx context.Context, from io.Reader) ([]byte, error) {
	type outcome struct {
		data []byte
		err  error
	}
	done := make(chan outcome, 1)
	go func() {
		data, err := io.ReadAll(io.LimitReader(from, maxInput+1))
		done <- outcome{data, err}
	}()

	select {
	case read := <-done:
		if read.err != nil {
			return nil, Errorf(CodeIO, "read standard input: %w", read.err)
		}
		if len(read.data) > maxInput {
			return nil, Errorf(CodeDecode,
				"read standard input: is larger than %d MiB, the limit for a configuration", maxInput>>20)
		}
		return read.data, nil
	case <-ctx.Done():
		return nil, Errorf(CodeTryAgain, "read standard input: %w", context.Cause(ctx))
	}
}

// invocation reads the environment. Other variables are kept for delegates.
func (p Process) invocation() Invocation {
	vars := map[string]string{}
	inv := Invocation{}
	for _, entry := range p.Env {
		key, value, _ := strings.Cut(entry, "=")
		if !isProtocolVariable(key) {
			inv.Env = append(inv.Env, entry)
		} else if _, seen := vars[key]; !seen {
			vars[key] = value
		}
	}

	inv.Command = Command(vars["CNI_COMMAND"])
	inv.Log = slog.New(slog.NewTextHandler(inv.Command.stderr(p.Stderr), nil))
	inv.ContainerID = vars["CNI_CONTAINERID"]
	inv.NetNS = vars["CNI_NETNS"]
	inv.IfName = vars["CNI_IFNAME"]
	inv.Args = vars["CNI_ARGS"]
	inv.Path = slices.DeleteFunc(filepath.SplitList(vars["CNI_PATH"]), func(dir string) bool { return dir == "" })
	return inv
}

const (
	// delTime is the time limit for retries of a DEL that failed with [CodeTryAgain].
	delTime = 10 * time.Second
	// delTimeOther is the limit for errors that may or may not be temporary.
	delTimeOther = time.Second

	delFirstPause = 100 * time.Millisecond
	delMaxPause   = time.Second
)

// retryDel retries a failed DEL, as documented at [Plugin].Del: not every runtime does,
// and the resources that the attachment still holds would leak.
type retryDel struct{ Handler }

func (p retryDel) Handle(ctx context.Context, inv Invocation) ([]byte, error) {
	if inv.Command != CommandDel {
		return p.Handler.Handle(ctx, inv)
	}

	began := time.Now()
	for pause := delFirstPause; ; pause = min(2*pause, delMaxPause) {
		started := time.Now()
		out, err := p.Handler.Handle(ctx, inv)
		if err == nil || callbacks.HistoryOf(ctx).DelFailed {
			return out, err
		}

		// Wait at least as long as the attempt took. This ends the retries after a long attempt, for example
		// of a delegate that retries by itself.
		delay := max(pause, time.Since(started))
		next := time.Now().Add(delay)
		if next.After(began.Add(delTimeFor(err))) || !beforeDeadline(ctx, next) {
			return out, err
		}

		inv.logger().Warn("DEL failed, retrying", "error", err, "after", delay)
		if !wait.Sleep(ctx, delay) {
			return out, err
		}
	}
}

// delTimeFor returns the time limit for retries of a DEL that failed with err; 0 if a
// retry would fail in the same way.
func delTimeFor(err error) time.Duration {
	switch code := codeOf(err); {
	case code == CodeTryAgain:
		return delTime
	case code == CodeIO, code >= 100, errors.Is(err, errDelegateMissing):
		// Codes from 100 up are plugin-specific. A delegate may be missing because it is being replaced.
		return delTimeOther
	}
	return 0
}

// beforeDeadline reports whether the context is still live and t is before its deadline, if any.
func beforeDeadline(ctx context.Context, t time.Time) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() == nil && (!ok || t.Before(deadline))
}

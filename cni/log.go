package cni

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/cnikit/cnikit/internal/flock"
)

// LogOptions configure a log of the plugin in addition to [Invocation].Log. That log is
// standard error for an executed plugin, which most runtimes discard unless the plugin
// fails. As a part of a configuration type, LogOptions let an operator choose the file:
//
//	{"type": "example", "log": {"file": "/var/log/example.log", "level": "debug"}}
type LogOptions struct {
	// File is an absolute path; empty: no file. Missing directories are created. At 10 MiB,
	// the next request renames the file to File + ".old", replacing the previous one.
	// Records are appended with one write each, so that many processes may share the
	// file. It is opened for each request, so a file that was moved away is created
	// again. Requests are served even if the file cannot be written.
	File  string     `json:"file,omitempty"`
	Level slog.Level `json:"level,omitempty"` // of the file: debug, info (default), warn or error
}

// maxLogSize limits a log file, because nothing else rotates it on a node.
const maxLogSize = 10 << 20

// open opens the file; nil if File is empty.
func (o LogOptions) open() (*os.File, error) {
	if o.File == "" {
		return nil, nil
	}

	if !filepath.IsAbs(o.File) {
		return nil, errors.New("the path is not absolute")
	}

	info, err := os.Stat(o.File)
	switch {
	case err != nil:
		err = os.MkdirAll(filepath.Dir(o.File), 0o755)
	case !info.Mode().IsRegular():
		err = fmt.Errorf("it is not a regular file but %s", info.Mode().Type()) // a FIFO may block
	case info.Size() >= maxLogSize:
		err = rotateLog(o.File)
	}
	if err != nil {
		return nil, err
	}

	return os.OpenFile(o.File, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
}

// rotateLog moves a full log aside, unless another process does. Requests that have it open finish in the old file.
func rotateLog(path string) error {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}

	// Without the lock, a second process could replace the old log with the new, empty one.
	if flock.Supported {
		lock, err := flock.TryLock(func() (*os.File, error) { return os.Open(path) })
		if errors.Is(err, flock.ErrHeld) || errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil {
			return err
		}
		defer flock.Unlock(lock)
	}

	if info, err := os.Stat(path); err != nil || info.Size() < maxLogSize {
		return err
	}
	if os.Rename(path, path+".old") != nil { // as for a file that is a mount point
		return os.Truncate(path, 0)
	}
	return nil
}

// requestLog is the plugin's own log file, open for one request.
type requestLog struct {
	file  *os.File
	log   *slog.Logger
	began time.Time
	level slog.Level // of a success
}

// openLog opens the log file of the configuration, as far as the configuration decodes,
// and returns the invocation with a Log that also writes to that file.
func (h handler[C]) openLog(inv Invocation) (Invocation, *requestLog) {
	inv.Log = inv.logger()
	r := &requestLog{began: time.Now()}
	if inv.Command == CommandStatus { // runtimes ask every few seconds
		r.level = slog.LevelDebug
	}
	if h.plugin.Log == nil || inv.Command == "" || inv.Command == CommandVersion {
		return inv, r
	}

	err := recoverPanic(inv.Log, func() (err error) {
		options := h.plugin.Log(salvageConfig[C](inv.Config, slog.New(slog.DiscardHandler)))
		if r.file, err = options.open(); err != nil || r.file == nil {
			return err
		}

		own := slog.NewTextHandler(r.file, &slog.HandlerOptions{Level: options.Level})
		r.log = h.withRequestAttrs(slog.New(own), inv, peekNetwork(inv.Config))
		inv.Log = slog.New(tee{inv.Log.Handler(), own})
		return nil
	})
	if err != nil {
		inv.Log.Warn("the log file cannot be used", "plugin", h.plugin.Type, "error", err)
	}
	return inv, r
}

// withRequestAttrs adds the request's attributes to a logger.
func (h handler[C]) withRequestAttrs(log *slog.Logger, inv Invocation, network string) *slog.Logger {
	log = log.With("plugin", h.plugin.Type, "command", string(inv.Command), "network", network)
	if inv.Command.attaches() {
		log = log.With("container", inv.ContainerID, "ifname", inv.IfName)
	}
	return withPod(log, inv)
}

// withPod adds the pod's name to a logger, if the runtime is Kubernetes.
func withPod(log *slog.Logger, inv Invocation) *slog.Logger {
	args, _ := ParseArgs(inv.Args) // the handler reports the error
	if name, _ := args.Get("K8S_POD_NAME"); name != "" {
		namespace, _ := args.Get("K8S_POD_NAMESPACE")
		log = log.With("pod", namespace+"/"+name)
	}
	return log
}

// close logs the outcome of the request and closes the file.
func (r *requestLog) close(ctx context.Context, err *Error) {
	if r.file == nil {
		return
	}

	took := time.Since(r.began).Round(time.Microsecond)
	if err != nil {
		r.log.Error("request failed", "took", took, "code", uint(err.Code), "error", err.Error())
	} else {
		r.log.Log(ctx, r.level, "request served", "took", took)
	}

	_ = r.file.Close() // a request does not fail because of its log
}

// tee passes records to two handlers.
type tee [2]slog.Handler

func (t tee) Enabled(ctx context.Context, level slog.Level) bool {
	return t[0].Enabled(ctx, level) || t[1].Enabled(ctx, level)
}

func (t tee) Handle(ctx context.Context, record slog.Record) error {
	var errs []error
	for _, h := range t {
		if h.Enabled(ctx, record.Level) {
			errs = append(errs, h.Handle(ctx, record.Clone()))
		}
	}
	return errors.Join(errs...)
}

func (t tee) WithAttrs(attrs []slog.Attr) slog.Handler {
	return tee{t[0].WithAttrs(attrs), t[1].WithAttrs(attrs)}
}

func (t tee) WithGroup(name string) slog.Handler {
	return tee{t[0].WithGroup(name), t[1].WithGroup(name)}
}

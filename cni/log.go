package cni

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"
)

// LogOptions configure a log of the plugin in addition to [Invocation].Log. That log is
// standard error for an executed plugin, which most runtimes discard unless the plugin
// fails. As a part of a configuration type, LogOptions let an operator choose the file:
//
//	{"type": "example", "log": {"file": "/var/log/example.log", "level": "debug"}}
type LogOptions struct {
	// File is an absolute path of a file that exists or can be created; empty: no file.
	// Records are appended with one write each, so that many processes may share the
	// file. It is opened for each request, so a file that was moved away is created
	// again. Requests are served even if the file cannot be written.
	File  string     `json:"file,omitempty"`
	Level slog.Level `json:"level,omitempty"` // of the file: debug, info (default), warn or error
}

// open opens the file; nil if File is empty.
func (o LogOptions) open() (*os.File, error) {
	if o.File == "" {
		return nil, nil
	}

	if !filepath.IsAbs(o.File) {
		return nil, errors.New("the path is not absolute")
	}
	if info, err := os.Stat(o.File); err == nil && !info.Mode().IsRegular() {
		return nil, fmt.Errorf("it is not a regular file but %s", info.Mode().Type()) // a FIFO may block
	}

	return os.OpenFile(o.File, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
}

// requestLog is the plugin's own log file, open for one request.
type requestLog struct {
	file  *os.File
	log   *slog.Logger
	began time.Time
}

// openLog opens the log file of the configuration, as far as the configuration decodes,
// and returns the invocation with a Log that also writes to that file.
func (h handler[C]) openLog(inv Invocation) (Invocation, *requestLog) {
	inv.Log = inv.logger()
	r := &requestLog{began: time.Now()}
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
	return log
}

// close logs the outcome of the request and closes the file.
func (r *requestLog) close(err *Error) {
	if r.file == nil {
		return
	}

	took := time.Since(r.began).Round(time.Microsecond)
	if err != nil {
		r.log.Error("request failed", "took", took, "code", uint(err.Code), "error", err.Error())
	} else {
		r.log.Info("request served", "took", took)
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

package cli

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"
)

// NewLog returns a logger in the format "text" or "json". Above debug level, it rate-limits repeated lines.
func NewLog(to io.Writer, format string, level slog.Level) *slog.Logger {
	settings := &slog.HandlerOptions{Level: level}
	var handler slog.Handler = slog.NewTextHandler(to, settings)
	if format == "json" {
		handler = slog.NewJSONHandler(to, settings)
	}

	if level <= slog.LevelDebug {
		return slog.New(handler)
	}
	return slog.New(limitedLog{Handler: handler, counts: &logCounts{to: handler}})
}

// LimitOnlyFaults makes a logger from [NewLog] rate-limit only warnings and errors, for callers that limit their other
// lines themselves. It returns any other logger unchanged.
func LimitOnlyFaults(log *slog.Logger) *slog.Logger {
	limited, ok := log.Handler().(limitedLog)
	if !ok {
		return log
	}
	limited.onlyFaults = true
	return slog.New(limited)
}

// The log's rate limits, per window.
const (
	logWindow    = time.Minute
	equalLines   = 10  // with the same message and attributes
	similarLines = 120 // with the same message; enough for a line about each pod
)

// limitedLog omits repeated lines. It logs their number before the first line of a later window.
type limitedLog struct {
	slog.Handler
	scope  string // attributes and groups of the logger
	counts *logCounts

	onlyFaults bool
}

// Handle implements [slog.Handler].
func (l limitedLog) Handle(ctx context.Context, r slog.Record) error {
	if l.onlyFaults && r.Level < slog.LevelWarn {
		return l.Handler.Handle(ctx, r)
	}

	line := fmt.Appendln(nil, r.Message, l.scope)
	for attr := range r.Attrs {
		line = fmt.Appendln(line, attr)
	}
	if !l.counts.admit(ctx, r.Level, r.Message, string(line)) {
		return nil
	}
	return l.Handler.Handle(ctx, r)
}

// WithAttrs implements [slog.Handler].
func (l limitedLog) WithAttrs(attrs []slog.Attr) slog.Handler {
	return limitedLog{l.Handler.WithAttrs(attrs), fmt.Sprint(l.scope, attrs), l.counts, l.onlyFaults}
}

// WithGroup implements [slog.Handler].
func (l limitedLog) WithGroup(name string) slog.Handler {
	return limitedLog{l.Handler.WithGroup(name), l.scope + "." + name, l.counts, l.onlyFaults}
}

// logCounts counts the lines of the present window.
type logCounts struct {
	to slog.Handler

	mu             sync.Mutex
	since          time.Time
	equal, similar map[string]int      // by whole line, and by message
	omitted        map[string]omission // by message
}

// An omission counts the omitted lines with one message. It is logged at their level, because a busy node is no fault.
type omission struct {
	level slog.Level
	lines int
}

// admit counts a line, and reports whether it is within the limits.
func (c *logCounts) admit(ctx context.Context, level slog.Level, message, line string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if time.Since(c.since) >= logWindow {
		for _, message := range slices.Sorted(maps.Keys(c.omitted)) {
			o := c.omitted[message]
			slog.New(c.to).Log(ctx, o.level, "repeated lines were omitted", "message", message, "lines", o.lines)
		}
		c.since = time.Now()
		c.equal = map[string]int{}
		c.similar = map[string]int{}
		c.omitted = map[string]omission{}
	}

	if c.equal[line] >= equalLines || c.similar[message] >= similarLines {
		c.omitted[message] = omission{level: level, lines: c.omitted[message].lines + 1}
		return false
	}

	c.equal[line]++
	c.similar[message]++
	return true
}

package file

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/textfile"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/internal/watch"
	"github.com/cnikit/cnikit/overlay"
)

const (
	settle = 5 * time.Millisecond // to gather the events of one replacement
	poll   = 10 * time.Second     // for changes without an event
)

// Options configure a [Source]. The zero value is usable.
type Options struct {
	Log *slog.Logger // nil discards
	// OnError is called from Run when the file, or an entry, is invalid. It is called once while the error stays the same,
	// before the valid nodes are delivered. Each [EntryError] concerns one node.
	OnError func(error)
	// OnGood is called from Run when the file is valid again, after the nodes are delivered.
	OnGood func()
	// Unwatched is for programs that watch the file themselves and call [Source.Look] after a change.
	Unwatched bool
}

// A Source delivers the nodes of a file.
type Source struct {
	path  string
	opts  Options
	poll  time.Duration
	asked chan struct{} // signaled by Look
}

var _ overlay.Source = (*Source)(nil)

// New returns a source for the file at path. It does no I/O.
func New(path string, o Options) *Source {
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	return &Source{path: path, opts: o, poll: poll, asked: make(chan struct{}, 1)}
}

// Look makes Run read the file soon. It returns at once, and may be called at any time.
func (s *Source) Look() { wait.Notify(s.asked) }

// Run implements [overlay.Source]. It delivers the whole file by Replace at the start and after each change of its
// content.
//
// A file that is missing, truncated, invalid or of an unknown version is reported, and the delivered nodes stay.
// If the file is missing at the start, Run delivers nodes as soon as it exists. An invalid entry is reported by its
// name, and its node stays as it was last read; an entry with an unknown key, or with data that are not strings,
// is reported and used without them. Run may start before the directory exists, and continues after the directory was
// removed, renamed or replaced.
//
// Run detects a rename over the file, a removal followed by a creation, and a changed symbolic link, as in a mounted
// ConfigMap. It detects other changes by a check every ten seconds. It returns nil when ctx ends.
func (s *Source) Run(ctx context.Context, sink overlay.Sink) error {
	path, err := filepath.Abs(s.path)
	if err != nil {
		return fmt.Errorf("watch topology: %w", err)
	}

	var watcher sync.WaitGroup
	defer watcher.Wait()
	if !s.opts.Unwatched {
		watcher.Go(func() { watch.Files(ctx, s.opts.Log, map[string]func(){path: s.Look}) })
	}

	for r := (&run{Source: s, sink: sink}); ; {
		r.reload()
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(s.poll):
		case <-s.asked:
			time.Sleep(settle)
		}
	}
}

// run is the state of one Run.
type run struct {
	*Source
	sink     overlay.Sink
	content  []byte         // last delivered
	nodes    []overlay.Node // likewise
	bad      error          // invalid entries of content
	reported string         // the last error
}

// reload reads the file, reports its errors, and delivers it if it is new and valid.
func (r *run) reload() {
	fresh, err := r.read()
	if err != nil {
		r.report(err)
	}

	if fresh {
		r.sink.Replace(slices.Clone(r.nodes))
	}
	overlay.Flush(r.sink)

	if err == nil {
		r.report(nil)
	}
}

// read reports whether the file is valid and not delivered yet. The error concerns its current content, new or not.
func (r *run) read() (fresh bool, err error) {
	data, err := readFile(r.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return false, fmt.Errorf("read topology: %w; create it; %s", err, r.describeFallback())
	case err != nil:
		return false, fmt.Errorf("read topology: %w; %s", err, r.describeFallback())
	case r.content != nil && bytes.Equal(data, r.content):
		return false, r.bad
	}

	nodes, bad, err := parse(data, r.nodes...)
	if err != nil {
		return false, fmt.Errorf("parse topology %s: %w; %s", r.path, err, r.describeFallback())
	}

	r.content = data
	r.nodes = r.keepLastValid(nodes, bad)
	r.bad = joinErrors(bad)
	return true, r.bad
}

// maxTopology is the maximum size of the file in bytes: 100,000 nodes need half of it.
const maxTopology = 64 << 20

// readFile returns the text of the file. It refuses a pipe, which could be read only once.
func readFile(path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a regular file; replace it with one", path)
	}

	data, err := document.ReadFile(path, maxTopology)
	if err != nil {
		return nil, err
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return text, nil
}

// keepLastValid adds to nodes the last valid state of each node whose entry is now invalid.
func (r *run) keepLastValid(nodes []overlay.Node, bad []*EntryError) []overlay.Node {
	if len(bad) == 0 {
		return nodes
	}

	last, has := byName(r.nodes), byName(nodes)
	for _, b := range bad {
		n, known := last[b.Node]
		if _, duplicate := has[b.Node]; known && !duplicate && !b.Used {
			nodes = append(nodes, n)
			b.kept = true
			has[b.Node] = n
		}
	}
	return nodes
}

// joinErrors joins all errors at once, because nested joins would be rendered again for each entry.
func joinErrors(bad []*EntryError) error {
	errs := make([]error, len(bad))
	for i, b := range bad {
		errs[i] = b
	}
	return errors.Join(errs...)
}

// describeFallback says which nodes are in use while the file is invalid.
func (r *run) describeFallback() string {
	if r.content == nil {
		return "no nodes are known, because no earlier read succeeded"
	}
	return "the last known nodes stay in use"
}

// byName returns the first node of each name; it omits nodes without a name.
func byName(nodes []overlay.Node) map[string]overlay.Node {
	named := make(map[string]overlay.Node, len(nodes))
	for _, n := range nodes {
		if _, duplicate := named[n.Name]; !duplicate && n.Name != "" {
			named[n.Name] = n
		}
	}
	return named
}

// firstLines shortens a text for the log.
func firstLines(text string) string {
	const maxLines = 5
	lines := strings.SplitN(text, "\n", maxLines+1)
	if len(lines) <= maxLines {
		return text
	}
	return fmt.Sprintf("%s\nand %d more", strings.Join(lines[:maxLines], "\n"), 1+strings.Count(lines[maxLines], "\n"))
}

// report passes each new error to the log and OnError, and the recovery to the log and OnGood.
func (r *run) report(err error) {
	text := ""
	if err != nil {
		text = err.Error()
	}
	if text == r.reported {
		return
	}
	r.reported = text

	if err == nil {
		r.opts.Log.Info("the topology file is valid again", "path", r.path)
		if r.opts.OnGood != nil {
			r.opts.OnGood()
		}
		return
	}

	r.opts.Log.Warn("the topology file has errors", "path", r.path, "error", firstLines(text))
	if r.opts.OnError != nil {
		r.opts.OnError(err)
	}
}

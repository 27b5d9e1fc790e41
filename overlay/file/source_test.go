package file

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/cnikit/cnikit/overlay"
)

// A recorder is a sink that passes its input to a channel.
type recorder struct{ got chan []overlay.Node }

func (r recorder) Replace(nodes []overlay.Node) { r.got <- nodes }
func (recorder) Upsert(overlay.Node)            { panic("not by this source") }
func (recorder) Delete(string)                  { panic("not by this source") }

// A watched is a running source.
type watched struct {
	t      *testing.T
	path   string
	nodes  chan []overlay.Node
	errors chan error
	good   chan struct{}
}

func follow(t *testing.T, path string) *watched {
	t.Helper()
	w := &watched{
		t: t, path: path, nodes: make(chan []overlay.Node, 100), errors: make(chan error, 100),
		good: make(chan struct{}, 100),
	}
	s := New(path, Options{OnError: func(err error) { w.errors <- err }, OnGood: func() { w.good <- struct{}{} }})
	s.poll = time.Hour // so that only events are tested
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- s.Run(ctx, recorder{w.nodes}) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-done)
		require.Empty(t, w.nodes)
		require.Empty(t, w.errors)
	})
	return w
}

func receive[T any](t *testing.T, c chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(time.Minute):
		t.Fatal("nothing came")
		panic("unreachable")
	}
}

// requireNames checks the names of the next nodes.
func (w *watched) requireNames(names string) {
	w.t.Helper()
	var got []string
	for _, n := range receive(w.t, w.nodes) {
		got = append(got, n.Name)
	}
	require.Equal(w.t, names, strings.Join(got, " "))
}

func (w *watched) requireError(text string) {
	w.t.Helper()
	require.ErrorContains(w.t, receive(w.t, w.errors), text)
}

// nodes returns nodes of these names.
func nodes(names ...string) []overlay.Node {
	ns := []overlay.Node{}
	for _, n := range names {
		ns = append(ns, overlay.Node{Name: n, UID: "u" + n})
	}
	return ns
}

func TestSource(t *testing.T) {
	start := func(t *testing.T, names ...string) *watched {
		path := filepath.Join(t.TempDir(), "topology.json")
		require.NoError(t, Write(path, nodes(names...)))
		w := follow(t, path)
		w.requireNames(strings.Join(names, " "))
		return w
	}
	t.Run("start/delivers the file", func(t *testing.T) { start(t, "a", "b") })
	t.Run("start/reads UTF-16", func(t *testing.T) {
		data, err := encode(nodes("a", "b"))
		require.NoError(t, err)
		data, err = unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().Bytes(data)
		require.NoError(t, err)

		path := filepath.Join(t.TempDir(), "topology.json")
		require.NoError(t, os.WriteFile(path, data, 0o600))
		follow(t, path).requireNames("a b")
	})
	t.Run("write/delivers the new file, once", func(t *testing.T) {
		w := start(t, "a")
		for _, names := range []string{"a b", "b", ""} {
			require.NoError(t, Write(w.path, nodes(strings.Fields(names)...)))
			w.requireNames(names)
		}
	})
	t.Run("write/of the same content is not a change", func(t *testing.T) {
		w := start(t, "a")
		require.NoError(t, Write(w.path, nodes("a")))
		require.NoError(t, Write(w.path, nodes("b")))
		w.requireNames("b")
	})
	t.Run("in place/a file written in two halves is delivered when it is whole", func(t *testing.T) {
		w := start(t, "a")
		data, err := encode(nodes("a", "b"))
		require.NoError(t, err)
		f, err := os.Create(w.path)
		require.NoError(t, err)
		w.requireError("the text is empty")
		_, err = f.Write(data[:20])
		require.NoError(t, err)
		w.requireError("line 3, column 2: unexpected end of JSON input; " +
			"replace the file atomically, by renaming a new file over it; " +
			"the last known nodes stay in use")
		_, err = f.Write(data[20:])
		require.NoError(t, err)
		require.NoError(t, f.Close())
		w.requireNames("a b")
	})
	t.Run("bad/changes nothing, until it is good again", func(t *testing.T) {
		w := start(t, "a")
		require.NoError(t, replace(w.path, []byte(`{"version":9,"nodes":[]}`)))
		w.requireError("version: 9 is not known")
		require.NoError(t, Write(w.path, nodes("a", "b")))
		w.requireNames("a b")
	})
	t.Run("too large, or a directory/changes nothing, until it is good again", func(t *testing.T) {
		w := start(t, "a")
		require.NoError(t, os.Truncate(w.path, maxTopology+1))
		w.requireError("is larger than 64 MiB, the limit for such a file; the last known nodes stay in use")
		require.NoError(t, os.Remove(w.path))
		w.requireError("no such file")
		require.NoError(t, os.Mkdir(w.path, 0o755))
		w.requireError("is not a regular file; replace it with one; the last known nodes stay in use")
		require.NoError(t, os.Remove(w.path))
		w.requireError("no such file")
		require.NoError(t, Write(w.path, nodes("b")))
		w.requireNames("b")
	})
	t.Run("removed/changes nothing, until it is there again", func(t *testing.T) {
		w := start(t, "a")
		require.NoError(t, os.Remove(w.path))
		w.requireError("no such file")
		require.NoError(t, Write(w.path, nodes("b")))
		w.requireNames("b")
	})
	t.Run("missing at the start/is waited for", func(t *testing.T) {
		w := follow(t, filepath.Join(t.TempDir(), "topology.json"))
		err := receive(t, w.errors)
		require.ErrorContains(t, err, "no such file")
		require.ErrorContains(t, err, "create it; no nodes are known")
		require.NoError(t, Write(w.path, nodes("a")))
		w.requireNames("a")
	})
	t.Run("directory missing at the start/is waited for", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "later")
		w := follow(t, filepath.Join(dir, "topology.json"))
		w.requireError("create it")
		require.NoError(t, os.Mkdir(dir, 0o755))
		require.NoError(t, Write(w.path, nodes("a")))
		w.requireSoon("a")
	})
	t.Run("link/switched as in a mounted ConfigMap", func(t *testing.T) {
		dir := t.TempDir()
		for _, name := range []string{"one", "two"} {
			require.NoError(t, os.Mkdir(filepath.Join(dir, name), 0o755))
			require.NoError(t, Write(filepath.Join(dir, name, "topology.json"), nodes(name)))
		}
		require.NoError(t, os.Symlink("one", filepath.Join(dir, "..data")))
		require.NoError(t, os.Symlink("..data/topology.json", filepath.Join(dir, "topology.json")))
		w := follow(t, filepath.Join(dir, "topology.json"))
		w.requireNames("one")
		require.NoError(t, os.Symlink("two", filepath.Join(dir, "..tmp")))
		require.NoError(t, os.Rename(filepath.Join(dir, "..tmp"), filepath.Join(dir, "..data")))
		w.requireNames("two")
	})
	t.Run("bad/the end of it is reported", func(t *testing.T) {
		w := start(t, "a")
		good, err := os.ReadFile(w.path)
		require.NoError(t, err)
		require.NoError(t, replace(w.path, []byte(`{}`)))
		w.requireError(`"version" is missing; write 1; the last known nodes stay in use`)
		require.NoError(t, replace(w.path, good))
		receive(t, w.good)
	})
	t.Run("unknown key/is reported, with the node", func(t *testing.T) {
		w := start(t, "a")
		require.NoError(t, replace(w.path, []byte(`{"version":1,"nodes":[{"name":"b","adresses":[]}]}`)))
		w.requireError(`key "adresses" is not known`)
		w.requireNames("b")
	})
	t.Run("bad entry/is named, keeps its last good state, and costs the others nothing", func(t *testing.T) {
		w := start(t, "a", "b")
		require.NoError(t, replace(w.path,
			[]byte(`{"version":1,"nodes":[{"name":"a","uid":7},{"name":"b"},{"name":"c"},{"name":"d","uid":7}]}`)))
		got := receive(t, w.nodes)
		require.Equal(t, append([]overlay.Node{{Name: "b"}, {Name: "c"}}, nodes("a")...), got)
		err := receive(t, w.errors)
		require.ErrorContains(t, err,
			`node "a" (entry 1): uid: want a string, not a number; the node keeps its previous values`)
		require.ErrorContains(t, err, `node "d" (entry 4): uid: want a string, not a number; the node is ignored`)
		var entry *EntryError
		require.True(t, errors.As(err, &entry))
		require.Equal(t, "a", entry.Node)
	})
}

func TestReports(t *testing.T) {
	var reports []string
	s := New(filepath.Join(t.TempDir(), "topology.json"), Options{OnError: func(err error) {
		reports = append(reports, err.Error())
	}})
	sink := recorder{make(chan []overlay.Node, 10)}
	r := &run{Source: s, sink: sink}
	look := r.reload
	put := func(content string) {
		require.NoError(t, replace(s.path, []byte(content)))
		look()
		look()
	}
	look()
	look()
	require.Len(t, reports, 1, "an error that lasts is reported once")
	put(`{"version":1,"nodes":[]}`)
	put(`{"version":1,"nodes":[7]}`)
	require.Len(t, reports, 2)
	require.NotEmpty(t, r.reported, "an entry stays bad as long as the file stays the same")
	put(`{"version":1,"nodes":[]}`)
	put(`{"version":1,"nodes":[7]}`)
	require.Len(t, reports, 3, "an error that comes back is reported again")
	require.Len(t, sink.got, 4, "unchanged nodes are not delivered")
}

// Joining errors one by one would render the text of all with each: a minute for a
// thousand nodes.
func TestFaultsOfManyNodesAreJoinedOnce(t *testing.T) {
	const count = 10_000
	var b, log strings.Builder
	for i := range count {
		fmt.Fprintf(&b, `,{"name":"n%d","uid":"u","labels":{}}`, i)
	}
	path := filepath.Join(t.TempDir(), "topology.json")
	require.NoError(t, replace(path, []byte(`{"version":1,"nodes":[`+b.String()[1:]+`]}`)))
	var reports []error
	s := New(path, Options{
		Log: slog.New(slog.NewTextHandler(&log, nil)), OnError: func(err error) { reports = append(reports, err) },
	})
	sink := recorder{make(chan []overlay.Node, 10)}
	r := &run{Source: s, sink: sink}
	r.reload()
	r.reload()
	require.Len(t, <-sink.got, count)
	require.Len(t, reports, 1)
	joined, ok := reports[0].(interface{ Unwrap() []error })
	require.True(t, ok)
	require.Len(t, joined.Unwrap(), count)
	for _, err := range joined.Unwrap() {
		require.IsType(t, (*EntryError)(nil), err)
	}
	require.Less(t, log.Len(), 2000)
	require.Contains(t, log.String(), "and 9995 more")
}

// A program that watches files itself calls Look.
func TestLook(t *testing.T) {
	path := filepath.Join(t.TempDir(), "topology.json")
	require.NoError(t, Write(path, nodes("a")))
	got := make(chan []overlay.Node, 100)
	s := New(path, Options{Unwatched: true})
	s.poll = time.Hour
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- s.Run(ctx, recorder{got}) }()
	require.Equal(t, nodes("a"), receive(t, got))
	for _, name := range []string{"b", "c"} {
		require.NoError(t, Write(path, nodes(name)))
		s.Look()
		require.Equal(t, nodes(name), receive(t, got))
	}
	cancel()
	require.NoError(t, <-done)
}

// requireSoon is like requireNames, but an intermediate state may be delivered first.
func (w *watched) requireSoon(names string) {
	w.t.Helper()
	w.requireNames(names)
	for {
		select {
		case err := <-w.errors:
			w.t.Log(err)
		default:
			return
		}
	}
}

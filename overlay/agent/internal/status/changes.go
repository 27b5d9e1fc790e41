package status

import (
	"cmp"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/overlay"
)

// Changes follows the topology, for the table of nodes and the log. The zero value is ready for use. Only
// [Changes.Nodes] may run concurrently with the other methods.
type Changes struct {
	at       sync.Map        // when each node has changed
	self     *overlay.Peer   // at the last change
	problems map[string]bool // messages that were logged last
}

// Note records a change of peers.
func (c *Changes) Note(change overlay.Change) {
	for _, p := range change.Removed {
		c.at.Delete(p.Name)
	}

	var now any = time.Now() // converted once, rather than for each Store
	for _, p := range change.Added {
		c.at.Store(p.Name, now)
	}
}

// NoteSelf records the local node, which is nil while it is unknown. It reports whether the node may have changed.
func (c *Changes) NoteSelf(name string, self *overlay.Peer) bool {
	before := c.self
	c.self = self
	if before != nil && self != nil && before.Equal(*self) {
		return false
	}

	c.at.Store(name, time.Now())
	return true
}

// Nodes returns the table of a topology.
func (c *Changes) Nodes(t overlay.Topology) []Node {
	rows := map[string]Node{}
	if t.Self != nil {
		rows[t.Self.Name] = c.rowOf(*t.Self, "self")
	}
	for _, p := range t.Peers {
		rows[p.Name] = c.rowOf(p, p.Path.String())
	}

	for _, p := range t.Problems {
		row := rows[p.Node]
		row.Name = p.Node
		row.Path = cmp.Or(row.Path, "none")
		row.Problems = slices.Compact(append(row.Problems, p.Kind))
		rows[p.Node] = row
	}
	return slices.SortedFunc(maps.Values(rows), func(a, b Node) int { return cmp.Compare(a.Name, b.Name) })
}

func (c *Changes) rowOf(p overlay.Peer, path string) Node {
	row := Node{Name: p.Name, Public: p.Public, PodCIDRs: p.PodCIDRs, Path: path}
	for _, a := range []netip.Addr{p.Underlay, p.Alternate} {
		if a.IsValid() {
			row.Addresses = append(row.Addresses, a)
		}
	}

	changed, _ := c.at.Load(p.Name)
	row.Changed, _ = changed.(time.Time)
	return row
}

// maxLoggedProblems is how many problems are logged per topology change. The rest are only counted, and the status
// file lists more of them.
const maxLoggedProblems = 5

// LogProblems logs new problems with nodes. Each change of a node reports all current problems, up
// to one for each of ten thousand nodes.
func (c *Changes) LogProblems(log *slog.Logger, problems []overlay.Problem) {
	known := c.problems
	c.problems = make(map[string]bool, len(problems))
	var fresh []overlay.Problem
	for _, p := range problems {
		if !known[p.Message] {
			fresh = append(fresh, p)
		}
		c.problems[p.Message] = true
	}

	for _, p := range fresh[:min(len(fresh), maxLoggedProblems)] {
		if p.Kind == overlay.Stale { // the source may just be slow; it warns of its errors
			log.Info("using the cached node list", "reason", p.Message)
			continue
		}
		log.Warn("node has a problem", "node", p.Node, "kind", p.Kind, "reason", p.Message)
	}
	if rest := len(fresh) - maxLoggedProblems; rest > 0 {
		log.Warn("more nodes have problems; see the status file", "problems", rest)
	}
}

package segments

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/reconcile"
)

const maxVNI = 1<<24 - 1

// A claim is a declared segment.
type claim struct {
	Segment
	name  string
	id    segment.ID
	label string // It is the quoted name.
}

// valid reports whether the claim may hold a VNI.
func (c *claim) valid() bool { return c.name != "" && c.VNI >= 1 && c.VNI <= maxVNI }

func (c *claim) spans(node string) bool { return c.Nodes == nil || slices.Contains(c.Nodes, node) }

// byAge puts the oldest claim first, and those without a creation time last.
func byAge(a, b *claim) int {
	order := a.Created.Compare(b.Created)
	if a.Created.IsZero() || b.Created.IsZero() {
		order = -order
	}
	return cmp.Or(order, cmp.Compare(a.name, b.name))
}

// A queue has the claims to one VNI or bridge, the oldest first.
type queue []*claim

// holder returns the claim that wins, or nil.
func (q queue) holder() *claim {
	if len(q) == 0 {
		return nil
	}
	return q[0]
}

func enqueue[K comparable](queues map[K]queue, key K, c *claim) {
	at, _ := slices.BinarySearchFunc(queues[key], c, byAge)
	queues[key] = slices.Insert(queues[key], at, c)
}

func dequeue[K comparable](queues map[K]queue, key K, c *claim) {
	queues[key] = slices.DeleteFunc(queues[key], func(other *claim) bool { return other == c })
	if len(queues[key]) == 0 {
		delete(queues, key)
	}
}

// claims decides which segment holds each VNI and each bridge. The result depends only on the present declarations and
// not on their history, so all nodes agree on it, also after a restart.
type claims struct {
	links    segment.Links
	byName   map[string]*claim
	byID     map[segment.ID]*claim
	byVNI    map[int]queue
	byBridge map[string]queue // The name of a bridge is a short hash, which a tenant could make collide.
}

func newClaims(links segment.Links) claims {
	return claims{
		links: links, byName: map[string]*claim{}, byID: map[segment.ID]*claim{},
		byVNI: map[int]queue{}, byBridge: map[string]queue{},
	}
}

// add declares a segment that is not declared. It returns the claims that this may affect.
func (all claims) add(name string, s Segment) []*claim {
	s.Nodes = slices.Clone(s.Nodes)
	c := &claim{Segment: s, name: name, id: all.links.ID(name), label: quote(name)}

	all.byName[name] = c
	all.byID[c.id] = c
	enqueue(all.byBridge, c.id.Bridge(), c)
	if c.valid() {
		enqueue(all.byVNI, c.VNI, c)
	}
	return slices.Concat(all.byBridge[c.id.Bridge()], all.byVNI[c.VNI])
}

// remove withdraws a segment, if it is declared. It returns the claims that this may affect, including the removed one.
func (all claims) remove(name string) []*claim {
	c := all.byName[name]
	if c == nil {
		return nil
	}
	affected := slices.Concat(all.byBridge[c.id.Bridge()], all.byVNI[c.VNI])

	delete(all.byName, name)
	delete(all.byID, c.id)
	dequeue(all.byBridge, c.id.Bridge(), c)
	dequeue(all.byVNI, c.VNI, c)
	return affected
}

// passed reports whether a VNI is held by another segment than this one.
func (all claims) passed(vni int, id segment.ID) bool {
	holder := all.byVNI[vni].holder()
	return holder != nil && holder.id != id
}

// A refusal is the reason why a declaration has no effect.
type refusal struct {
	code, reason, fix string
	winner            *claim // It is nil for an invalid declaration.
}

// refusal returns nil for a claim that holds both its VNI and its bridge.
func (all claims) refusal(c *claim) *refusal {
	ofVNI, ofBridge := all.byVNI[c.VNI].holder(), all.byBridge[c.id.Bridge()].holder()
	switch {
	case c.name == "":
		return &refusal{codes.SegmentInvalid, "the name is empty", "give the segment a name", nil}
	case !c.valid():
		return &refusal{codes.SegmentInvalid, fmt.Sprintf("VNI %d is out of range", c.VNI), "use 1 to 16777215", nil}
	case ofVNI != c:
		return &refusal{codes.SegmentConflict, fmt.Sprintf("VNI %d belongs to an older segment", c.VNI),
			"use another VNI", ofVNI}
	case ofBridge != c:
		return &refusal{codes.SegmentConflict, "its bridge " + c.id.Bridge() + " belongs to an older segment",
			"give the segment another name", ofBridge}
	}
	return nil
}

// finding describes the refusal of a claim for an operator. It is only an advisory, because a tenant can cause it.
func (r *refusal) finding(c *claim) reconcile.Finding {
	message := fmt.Sprintf("segment %s: %s", c.label, r.reason)
	if r.winner != nil {
		message += ", " + r.winner.label
	}
	return reconcile.Finding{Level: reconcile.Advisory, Code: r.code, Subject: c.name, Message: message, Fix: r.fix}
}

// quote returns a name in a form that is safe to print, and short enough for the alias of a link.
func quote(name string) string { return fmt.Sprintf("%.180s", fmt.Sprintf("%+q", name)) }

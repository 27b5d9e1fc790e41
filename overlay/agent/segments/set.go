package segments

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	defaultPort = 4799

	// patience is how long Bridge waits. A pod may start right after its segment was declared.
	patience = 3 * time.Second

	noList = "the node's agent has not received the list of segments yet; see its status"
)

// Options sets the defaults of the feature's flags.
type Options struct {
	// Port is -segment-port, the UDP port of all segments. It must be the same on all nodes, and no other tunnel may use
	// it. The default is 4799.
	Port int
}

// A Segment is one layer 2 network.
type Segment struct {
	// VNI identifies the segment's frames between nodes. It is between 1 and 16777215.
	VNI int
	// Nodes has the names of the nodes that the segment spans. Nil means all nodes, and an empty list means none.
	Nodes []string
	// Created decides between segments that claim one VNI: the older one keeps it, and one without a time comes last.
	// Among equals the first name wins. All nodes must use the same time, so take it from the declaration. It should be
	// the time of the claim to this VNI: a segment that changes its VNI but keeps its time takes it from a younger one.
	Created time.Time
}

// A Set holds the segments of one agent by name. Its methods are safe for concurrent use, also before the agent starts.
type Set struct {
	udpPort int

	mu        sync.Mutex // It guards the other fields, and is never held during I/O.
	claims    claims
	complete  bool // Replace has been called.
	nodes     nodes
	wanted    map[segment.ID]*claim        // These segments belong on this node.
	present   map[segment.ID]present       // The kernel has these.
	vnis      map[int]segment.ID           // It has the segment of each present VXLAN device.
	flawed    map[string]reconcile.Finding // It has the findings of the declarations, by name.
	obstacles reconcile.Findings           // The last observation has found them.
	*keeper                                // It is nil until the agent starts.
}

// New returns an empty set. Pass its [Set.Feature] to an agent.
func New(o Options) *Set {
	return &Set{
		udpPort: cmp.Or(o.Port, defaultPort), claims: newClaims(segment.Links{}), nodes: newNodes(),
		wanted: map[segment.ID]*claim{}, present: map[segment.ID]present{}, vnis: map[int]segment.ID{},
		flawed: map[string]reconcile.Finding{},
	}
}

// Replace declares all segments, and returns at once. No segment is deleted before the first call, so call it only
// when the list is complete.
func (s *Set) Replace(all map[string]Segment) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.complete = true
	s.declare(all, slices.Collect(maps.Keys(s.claims.byName)))
	s.publishAll()
}

// Amend declares the changed segments and withdraws the deleted ones, in one step; a name in both is declared. Its cost
// doesn't depend on the number of other segments.
//
// It has no effect before the first [Set.Replace], because only the complete list shows who holds a VNI.
func (s *Set) Amend(changed map[string]Segment, deleted []string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.complete {
		s.publish(s.declare(changed, deleted))
	}
}

// declare updates the claims, and returns those that may be affected.
func (s *Set) declare(changed map[string]Segment, deleted []string) map[*claim]bool {
	affected := map[*claim]bool{}
	note := func(claims []*claim) {
		for _, c := range claims {
			affected[c] = true
		}
	}

	for _, name := range deleted {
		note(s.claims.remove(name))
	}
	for name, declared := range changed {
		note(s.claims.remove(name))
		note(s.claims.add(name, declared))
	}
	return affected
}

// NameOf returns the name of the segment that holds a VNI, or "". That segment need not span this node. Before the
// first [Set.Replace], it returns a [*cni.Error] with the code [cni.CodeTryAgain].
func (s *Set) NameOf(vni int) (string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.complete {
		return "", cni.Errorf(cni.CodeTryAgain, "VNI %d: %s", vni, noList)
	}
	if holder := s.claims.byVNI[vni].holder(); holder != nil {
		return holder.name, nil
	}
	return "", nil
}

// Bridge returns the name of a segment's bridge, to which pods and VMs can then be attached. It waits up to three
// seconds until the segment is closed and up on this node, and has its flood list.
//
// The error is a [*cni.Error] that names no other segment, so a tenant may see it. Its code is [cni.CodeInvalidConfig]
// if the declaration is invalid, has lost its VNI or doesn't span this node, and otherwise [cni.CodeTryAgain].
func (s *Set) Bridge(ctx context.Context, name string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()

	for {
		bridge, err := s.usableBridge(name)
		if err == nil {
			return bridge, nil
		}
		if errors.As(err, new(permanent)) {
			return "", cni.Errorf(cni.CodeInvalidConfig, "segment %s: %v", quote(name), err)
		}
		if !wait.Sleep(ctx, 5*time.Millisecond) {
			return "", cni.Errorf(cni.CodeTryAgain, "segment %s: %v", quote(name), err)
		}
	}
}

// A permanent error lasts until a declaration changes.
type permanent struct{ error }

// usableBridge returns the bridge of a segment, or the reason why pods cannot be attached to it now.
func (s *Set) usableBridge(name string) (string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	c := s.claims.byName[name]
	switch {
	case s.keeper == nil:
		return "", errors.New("the agent has not started its feature segments")
	case !s.complete:
		return "", errors.New(noList)
	case c == nil:
		return "", errors.New("is not declared")
	}

	err := s.unusable(c)
	if !errors.As(err, new(permanent)) && s.nodes.self.IsValid() && !s.rulesStatus().Converged {
		err = errors.New("the rules that close it are not in place; see the status of the node's agent")
	}
	return c.id.Bridge(), err
}

// rulesStatus returns the state of the rules that close the segments.
func (s *Set) rulesStatus() reconcile.TargetStatus {
	for _, t := range s.engine().Targets {
		if t.Name == s.rules.Essential[0].Name() {
			return t
		}
	}
	return reconcile.TargetStatus{}
}

// unusable returns the reason why a declared segment doesn't work on this node, or nil.
func (s *Set) unusable(c *claim) error {
	have := s.present[c.id]
	switch refused := s.claims.refusal(c); {
	case refused != nil:
		return permanent{fmt.Errorf("%s; %s", refused.reason, refused.fix)}
	case !c.spans(s.node):
		return permanent{fmt.Errorf("does not span this node, %s; use one of the segment's nodes", s.node)}
	case !s.nodes.self.IsValid():
		return errors.New("the agent has not received the nodes yet")
	case have.state.equal(s.stateOf(c)):
		return nil
	}
	return cmp.Or(have.failure, errors.New("its devices are not ready yet"))
}

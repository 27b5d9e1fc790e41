package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	// portPause is the delay between an event and the look at the ports. It keeps the look out of the way of the ADD,
	// and limits the work that a pod with ever new MAC addresses can cause.
	portPause = 100 * time.Millisecond

	// addressPause is the delay before a second look at a port whose pod had no IPs yet. They come without an event.
	addressPause = time.Second

	// searchPause is the least time between two searches, which limits their cost while a node is drained.
	searchPause = time.Second
)

// bridgeFamily is NFPROTO_BRIDGE, which x/sys has only for Linux.
const bridgeFamily = 7

// neighbors is the target that keeps the pods on the bridge from taking each other's traffic; see package neighbor. Its
// only key is the network's name.
type neighbors struct {
	opaque.Table[string, exposure]
	config Config
	table  *nft.Keeper

	addrs       atomic.Pointer[addressing] // nil before the first conflist
	unsupported atomic.Pointer[error]      // why the kernel refuses the table
	outdated    atomic.Bool                // the table may have changed, other than by the elements of new pods
	unsettled   atomic.Bool                // a port may be a pod whose IPs are still to come

	searches chan search // It holds the next search, if one is waiting.

	mu      sync.Mutex
	watched map[int]string // by index: the bridge, with the empty name, and the links that may be its pods
	changed map[int]bool   // the links with an event since the last look; 0 stands for all

	// Only the store uses these.
	ports     map[int]*podPort // by index
	cache     tableCache
	rulesFor  *addressing // with which the rules were last in force
	checkedAt time.Time   // of the last look at all ports
}

// An exposure describes the missing protections; it is zero without any.
type exposure struct {
	text    string
	damaged bool // another program has changed the rules, or removed elements
}

func newNeighbors(c Config) *neighbors {
	n := &neighbors{
		config: c, table: nft.NewKeeper("", bridgeFamily, neighbor.TableName(c.Network)), changed: map[int]bool{},
		searches: make(chan search, 1),
	}
	n.table.TrustSignatures()
	n.Table = reconcile.NewTable("bridge ports", neighborStore{n}, reconcile.TableOptions[string, exposure]{
		Phase:    phase,
		Expected: func(_, observed exposure) bool { return !observed.damaged },
		Format:   func(network string, e exposure) string { return network + ": " + cmp.Or(e.text, "protected") },
	})
	return n
}

// want sets the addressing, and reports whether the target needs a new observation.
func (n *neighbors) want(addrs *addressing) bool {
	changed := !reflect.DeepEqual(addrs, n.addrs.Load())
	if changed {
		n.addrs.Store(addrs)
	}
	n.Replace(map[string]exposure{n.config.Network: {}})
	return changed
}

// watch calls trigger after changes of the table, the links and the bridge's entries. It returns nil when ctx ends.
func (n *neighbors) watch(ctx context.Context, trigger func()) error {
	if n.config.Bridge == "" {
		<-ctx.Done()
		return nil
	}

	pending := make(chan struct{}, 1)
	watchLinks := func(ctx context.Context) error {
		return nl.Watch(ctx, nil, []nl.EventKind{nl.LinkEvent, nl.AddrEvent, nl.NeighEvent}, func(events []nl.Event) {
			if n.note(events) {
				wait.Notify(pending)
			}
		})
	}

	tableChanged := func() {
		n.outdated.Store(true)
		wait.Notify(pending)
	}

	err := wait.Together(ctx, watchLinks, n.runSearches,
		func(ctx context.Context) error { return n.table.Watch(ctx, tableChanged) },
		func(ctx context.Context) error { return n.triggerAfter(ctx, pending, trigger) })
	if err != nil {
		return fmt.Errorf("watch the ports of %s: %w", n.config.Bridge, err)
	}
	return nil
}

// runSearches runs the searches that the looks request. It returns nil when ctx ends.
func (n *neighbors) runSearches(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case s := <-n.searches:
			_ = s.run(ctx, n.config.Bridge) // without it, the clients ask again by themselves within a minute
			wait.Sleep(ctx, searchPause)
		}
	}
}

// note records the links that need another look, and reports whether there are any.
func (n *neighbors) note(events []nl.Event) (matters bool) {
	n.mu.Lock()
	defer n.mu.Unlock()

	for _, e := range events {
		linkDeleted := e.Kind == nl.LinkEvent && e.Gone
		if linkDeleted || e.Kind == nl.Overflow { // the table may have the elements of a pod that we never saw
			n.outdated.Store(true)
		}

		name, watched := n.watched[e.Link]
		ofBridge := watched && name == ""
		switch {
		case e.Kind == nl.AddrEvent && !ofBridge:
		case e.Kind == nl.NeighEvent && (ofBridge || !watched): // not a forwarding entry of a pod
		default:
			n.changed[e.Link], matters = true, true
		}
	}
	return matters
}

// triggerAfter calls trigger a moment after each signal. It returns nil when ctx ends.
func (n *neighbors) triggerAfter(ctx context.Context, pending chan struct{}, trigger func()) error {
	again := time.NewTimer(addressPause)
	defer again.Stop()

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-again.C:
			if n.unsettled.Load() {
				trigger()
			}
		case <-pending:
			wait.Sleep(ctx, portPause)
			select { // this look also covers the changes during the pause
			case <-pending:
			default:
			}
			trigger()
			again.Reset(addressPause)
		}
	}
}

// findings says what the kernel cannot protect, or names the pods that it has stopped. podNames may be nil.
func (n *neighbors) findings(podNames func() map[string]string) (found reconcile.Findings) {
	if n.config.Bridge == "" {
		return nil
	}
	if cause := n.unsupported.Load(); cause != nil {
		return reconcile.Findings{{
			Code: codes.ClaimsUnchecked, Subject: n.config.Bridge,
			Message: fmt.Sprintf("a pod on %s can take the traffic of other pods by answering for their IPs or the "+
				"gateway's, and new pods get the other protections only from a running agent: %v", n.config.Bridge, *cause),
			Fix: "use the plugin ptp on this node, or install the modules and restart the agent",
		}}
	}

	ports := n.refusedPorts()
	var names map[string]string
	if len(ports) > 0 && podNames != nil {
		names = podNames()
	}
	for _, port := range ports {
		name := cmp.Or(names[port], port)
		found = append(found, reconcile.Finding{
			Level: reconcile.Advisory, Code: codes.ClaimRefused, Subject: name,
			Message: "the pod " + name + " announces itself as a router, or claims an address that is not its own, " +
				"and these packets are dropped",
			Fix: "if it needs a floating address, use one outside the Pod CIDRs",
		})
	}
	return found
}

// refusedPorts returns the ports of running pods whose claims were dropped recently.
func (n *neighbors) refusedPorts() []string {
	ports, _ := neighbor.Refused(n.config.Network) // the target reports the error
	if len(ports) == 0 {
		return nil
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	running := map[string]bool{}
	for _, name := range n.watched {
		running[name] = true
	}
	return slices.DeleteFunc(ports, func(port string) bool { return !running[port] })
}

// neighborStore reads and changes the ports and the table.
type neighborStore struct{ *neighbors }

// A change is a missing protection, with the function that adds it.
type change struct {
	exposure
	apply func() error
}

// Observe implements [reconcile.Store].
func (s neighborStore) Observe(ctx context.Context) (map[string]exposure, error) {
	if s.addrs.Load() == nil {
		return nil, nil
	}

	var found exposure
	err := s.withChanges(ctx, func(changes []change) error {
		if len(changes) > 0 {
			found = changes[0].exposure
		}
		return nil
	})
	return map[string]exposure{s.config.Network: found}, err
}

// Apply implements [reconcile.Store]. It continues after errors, so that one port cannot keep the others exposed.
func (s neighborStore) Apply(ctx context.Context, _ string, _ exposure, _ *exposure) error {
	return s.withChanges(ctx, func(changes []change) (first error) {
		for _, c := range changes {
			if err := c.apply(); err != nil && !errors.Is(err, nl.ErrNoLink) { // the pod may have been deleted
				first = cmp.Or(first, fmt.Errorf("%s: %w", c.text, err))
			}
		}
		return first
	})
}

// Delete implements [reconcile.Store]. The key is always desired.
func (neighborStore) Delete(context.Context, string, exposure) error { return nil }

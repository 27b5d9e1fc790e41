package hostfirewall

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// Forwarding keeps our rules in the host's forward chains. Its methods are safe for concurrent use.
type Forwarding struct {
	network  Network
	firewall *firewall.Firewall
	table    opaque.Table[string, forwardState]
	view     atomic.Pointer[nl.View] // It comes from the context of Watch.

	// The rest describes the last observation.
	mu     sync.Mutex
	cache  firewall.AdmitCache
	inSync bool      // The kernel had the desired rules.
	due    time.Time // The next check between rounds waits until then.

	// The admission, and the inputs from which it was computed.
	admission  firewall.Admission
	nodes      *Nodes
	inside     []string
	knowsLinks bool // No link or address has changed since.
}

func newForwarding(n Network, reader *firewall.Firewall) *Forwarding {
	f := &Forwarding{network: n, firewall: reader}
	name := "filter forward"
	if n.Bridges != "" {
		name = "segment forward"
	}
	f.table = reconcile.NewTable(name, forward{f}, reconcile.TableOptions[string, forwardState]{
		Equal: forwardState.equal, Expected: isUntouched, Format: formatForward,
	})
	return f
}

// Target returns the target of the rules.
func (f *Forwarding) Target() reconcile.Target { return f.table }

// Update sets the desired state after a new topology.
func (f *Forwarding) Update() { f.table.Replace(map[string]forwardState{forwardKey: f.desired()}) }

// Remove removes the rules.
func (f *Forwarding) Remove(ctx context.Context) error { return f.write(ctx, forwardState{}) }

// forward is the store of the rules, which are one key.
type forward struct{ *Forwarding }

const forwardKey = "forward chains with the policy drop"

// A forwardState is the desired or observed state of these rules.
type forwardState struct {
	podCIDRs []netip.Prefix
	bridges  string // See [Network].Bridges.
	differs  bool

	untouched bool // Nobody has changed our rules, so a difference is no drift.
	revision  int  // It shows the engine that a difference is a new one, as in a burst of bans.
}

func isUntouched(_, observed forwardState) bool { return observed.untouched }

func (a forwardState) equal(o forwardState) bool {
	return a.differs == o.differs && a.bridges == o.bridges && slices.Equal(a.podCIDRs, o.podCIDRs)
}

func formatForward(key string, a forwardState) string {
	switch {
	case a.differs:
		return key + " have other rules"
	case a.bridges != "":
		return key + " accept what stays on the bridges " + a.bridges + "*"
	case len(a.podCIDRs) == 0:
		return key + " do not have rules of this network"
	}
	return fmt.Sprintf("%s accept %v", key, a.podCIDRs)
}

// desired returns the desired state.
func (f *Forwarding) desired() forwardState {
	if n := f.network.Nodes(); n != nil && f.network.AcceptsForward {
		return forwardState{podCIDRs: n.Self.PodCIDRs, bridges: f.network.Bridges}
	}
	return forwardState{}
}

// Observe implements [reconcile.Store].
func (f forward) Observe(ctx context.Context) (map[string]forwardState, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.knowsLinks = false
	have := f.desired()
	right, err := f.admits(ctx, have)
	have.differs = !right
	have.untouched, have.revision = f.cache.Untouched, f.cache.Revision

	f.inSync = f.inSync || right // a plan observes too, but repairs nothing
	return map[string]forwardState{forwardKey: have}, err
}

// admits reports whether the kernel's rules match want. The caller holds f.mu.
func (f *Forwarding) admits(ctx context.Context, want forwardState) (right bool, err error) {
	if err := f.refreshAdmission(ctx, want); err != nil {
		return false, err
	}

	err = netns.Within(f.network.NetNS, func() (err error) {
		right, err = f.firewall.Admits(&f.cache, f.network.Owner, f.admission)
		return err
	})
	if f.cache.Rest > 0 {
		f.due = time.Now().Add(f.cache.Rest)
	}
	return right, err
}

// forwardInterval is short, because pods are cut off until the rules are back. It is a multiple of the interval at
// which nftables is polled, so that it causes no further wake-ups.
const forwardInterval = 400 * time.Millisecond

// Watch triggers a repair when the host's rules, its links or the nodes have changed, until ctx ends.
func (f *Forwarding) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	f.view.Store(nl.ViewOf(ctx))

	check := func(ctx context.Context) {
		if f.admissionLost(ctx) {
			trigger(f.table)
		}
	}

	poll := func(ctx context.Context) error {
		defer f.holdSocket()()
		for wait.Tick(ctx, forwardInterval) {
			check(ctx)
		}
		return nil
	}

	followLinks := func(ctx context.Context) error {
		return hostnet.AfterLinkChanges(ctx, f.network.NetNS, func() error {
			f.mu.Lock()
			f.knowsLinks = false
			urgent := len(f.cache.Opened) > 0 // a pod may have a link that no rule names
			f.mu.Unlock()

			if urgent {
				check(ctx)
			}
			return nil
		})
	}

	if f.network.Bridges != "" { // The rules name no single link.
		return poll(ctx)
	}
	return wait.Together(ctx, poll, followLinks)
}

// holdSocket gives the checks a socket until release is called, because opening one costs more than the rest of
// a check that finds nothing new.
func (f *Forwarding) holdSocket() (release func()) {
	var conn *nft.Conn
	err := netns.Within(f.network.NetNS, func() (err error) {
		conn, err = nft.Open(nil, 0, "")
		return err
	})
	if err != nil { // each check tries by itself, and the target reports the error
		return func() {}
	}

	use := func(c *nft.Conn) {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.cache.Conn = c
	}
	use(conn)
	return func() {
		use(nil)
		conn.Close()
	}
}

// admissionLost reports whether the rules were correct and no longer are. The engine retries a failed repair itself.
func (f *Forwarding) admissionLost(ctx context.Context) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	if time.Now().Before(f.due) {
		return false
	}
	right, err := f.admits(ctx, f.desired())
	if err != nil {
		return false
	}

	lost := f.inSync && !right
	f.inSync = right
	return lost
}

// pending reports whether rules are wanted that the chains do not have yet.
func (f *Forwarding) pending() bool {
	if !f.network.AcceptsForward {
		return false
	}

	f.mu.Lock()
	defer f.mu.Unlock()

	ctx := nl.WithView(context.Background(), f.view.Load()) //nolint:forbidigo // it only carries the view
	right, _ := f.admits(ctx, f.desired())
	return !right
}

// Openings returns the chains with our rules, as of the last observation or [Inspector.Obstacles].
func (f *Forwarding) Openings() []firewall.Opening {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.cache.Opened
}

// Apply implements [reconcile.Store].
func (f forward) Apply(ctx context.Context, _ string, want forwardState, _ *forwardState) error {
	return f.write(ctx, want)
}

// Delete implements [reconcile.Store].
func (f forward) Delete(ctx context.Context, _ string, _ forwardState) error {
	return f.write(ctx, forwardState{})
}

// write makes the forward chains accept the network's packets. With the zero state, it removes its rules.
func (f *Forwarding) write(ctx context.Context, want forwardState) error {
	f.mu.Lock()
	defer f.mu.Unlock()

	err := f.refreshAdmission(ctx, want)
	if err == nil {
		err = netns.Within(f.network.NetNS, func() error { return f.firewall.Admit(&f.cache, f.network.Owner, f.admission) })
	}
	if want.equal(forwardState{}) && errors.Is(err, errors.ErrUnsupported) {
		err = nil
	}

	f.inSync = err == nil
	return err
}

package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

// A changeover is the backend of a node that sends with one backend and receives with both.
//
// A running cluster moves through four states, in either direction:
//
//	VXLAN  ↔  VXLAN, also receives WireGuard  ↔  WireGuard, also receives VXLAN  ↔  WireGuard
//
// Nodes in neighboring states receive each other's packets. So a node does not need the state of its peers, and
// a late or forged annotation cannot turn encryption off.
type changeover struct {
	vxlan     *vxlan.Backend     // does not get peers if it only receives
	wireguard *wireguard.Backend // has ReceiveOnly unless it sends
	encrypts  bool               // WireGuard sends
}

var _ overlay.IncrementalBackend = (*changeover)(nil)

func (c *changeover) sender() overlay.Backend {
	if c.encrypts {
		return c.wireguard
	}
	return c.vxlan
}

// Name returns the name of the backend that sends.
func (c *changeover) Name() string { return c.sender().Name() }

// Overhead returns the larger overhead of the two, so that pods get the lower MTU before their path changes.
func (c *changeover) Overhead() int { return max(c.vxlan.Overhead(), c.wireguard.Overhead()) }

// Targets implements [overlay.Backend].
func (c *changeover) Targets() []reconcile.Target {
	return slices.Concat(c.vxlan.Targets(), c.wireguard.Targets())
}

// forVXLAN returns the part of a topology that VXLAN needs. Its device receives without entries for the senders.
func (c *changeover) forVXLAN(t overlay.Topology) overlay.Topology {
	if c.encrypts {
		t.Peers = nil
	}
	return t
}

// SetTopology updates the sender first, so that a running round cannot delete the other backend's routes too early.
func (c *changeover) SetTopology(t overlay.Topology) error {
	if c.encrypts {
		return errors.Join(c.wireguard.SetTopology(t), c.vxlan.SetTopology(c.forVXLAN(t)))
	}
	return errors.Join(c.vxlan.SetTopology(t), c.wireguard.SetTopology(t))
}

// AcceptsChanges implements [overlay.IncrementalBackend].
func (c *changeover) AcceptsChanges(of overlay.Backend) bool { return of == overlay.Backend(c) }

// ChangePeers implements [overlay.IncrementalBackend].
func (c *changeover) ChangePeers(change overlay.Change) error {
	if c.encrypts {
		return c.wireguard.ChangePeers(change)
	}
	return errors.Join(c.wireguard.ChangePeers(change), c.vxlan.ChangePeers(change))
}

// contradicted implements [overlay.Description].Contradicted.
func (c *changeover) contradicted(ctx context.Context, t overlay.Topology) ([]string, error) {
	names, err := c.wireguard.Describe().Contradicted(ctx, t)
	if err != nil {
		return nil, err
	}

	more, err := c.vxlan.Describe().Contradicted(ctx, c.forVXLAN(t))
	return slices.Compact(slices.Sorted(slices.Values(append(names, more...)))), err
}

// Watch implements [overlay.Backend].
func (c *changeover) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var errs [2]error
	var watching sync.WaitGroup
	for i, b := range []overlay.Backend{c.vxlan, c.wireguard} {
		watching.Go(func() {
			defer cancel()
			errs[i] = b.Watch(ctx, trigger)
		})
	}
	watching.Wait()
	return errors.Join(errs[:]...)
}

// Cleanup implements [overlay.Backend].
func (c *changeover) Cleanup(ctx context.Context) error {
	return errors.Join(c.vxlan.Cleanup(ctx), c.wireguard.Cleanup(ctx))
}

// Close closes the connections to the kernel.
func (c *changeover) Close() error { return errors.Join(c.vxlan.Close(), c.wireguard.Close()) }

// Describe reports VXLAN's packets whichever backend sends, because only they need the filter's protection.
// WireGuard's port only has to stay free.
func (c *changeover) Describe() overlay.Description {
	v, w := c.vxlan.Describe(), c.wireguard.Describe()
	sender := c.sender().Describe()
	receiver := w
	if c.encrypts {
		receiver = v
	}

	mtu := func() int {
		own := sender.MTU()
		return min(own, cmp.Or(receiver.MTU(), own))
	}
	return overlay.Description{
		Packets: v.Packets, SecondPort: w.Packets.Port,
		Device: sender.Device, DeviceKind: sender.DeviceKind, TunnelAddresses: true, Encrypted: sender.Encrypted,
		ChecksumOffload: v.ChecksumOffload,

		// A receiver that fails is a warning: pods still work.
		Essential: sender.Essential,
		Local:     slices.Concat(sender.Local, receiver.Essential, receiver.Local),

		MTU: mtu, Findings: sender.Findings, ChecksRoutes: sender.ChecksRoutes, Contradicted: c.contradicted,
		Problems: func() []overlay.Problem { return slices.Concat(w.Problems(), v.Problems()) },

		Obstacles: func() error { return errors.Join(v.Obstacles(), w.Obstacles()) },
		Advertise: func() (overlay.Parameters, map[string]string) {
			tunnel, _ := v.Advertise()
			narrow, data := w.Advertise()
			tunnel.MTU = min(tunnel.MTU, cmp.Or(narrow.MTU, tunnel.MTU))
			return tunnel, data
		},
	}
}

const (
	formerTarget     = "former tunnel"
	codeFormerTunnel = "former-tunnel"
)

// A formerBackend is the backend that the flags do not name. It is a store whose only key is the backend's name,
// and whose value is whether this host still has state of the backend.
type formerBackend struct {
	backend overlay.Backend
	present func(context.Context) (bool, error)
}

var _ reconcile.Store[string, bool] = formerBackend{}

// hooks returns a target that removes the backend: at once if the new backend has replaced it on this host, and
// otherwise once the local node is known, because only then can the new one be set up.
//
// The removal is modeled as a write in the first phase, not as a delete. That way it happens before the filter's new
// rules, which no longer protect the former tunnel, and a rollout does not wait for held deletes.
func (f formerBackend) hooks(n *agent.Node, replaced bool) agent.Hooks {
	table := reconcile.NewTable(formerTarget, f, reconcile.TableOptions[string, bool]{
		Phase: -1,
		Format: func(name string, present bool) string {
			if present {
				return name + " is set up"
			}
			return name + " is removed"
		},
	})

	want := func() {
		if !table.Synced() && (replaced || n.Self() != nil) {
			table.Replace(map[string]bool{f.backend.Name(): false})
		}
	}
	want()

	return agent.Hooks{
		Targets:  []reconcile.Target{table},
		OnChange: func(overlay.Change) { want() },
		Plan:     func(context.Context) error { want(); return nil },
	}
}

func (f formerBackend) findings(s reconcile.Status) (found reconcile.Findings) {
	for _, t := range s.Targets {
		if t.Name != formerTarget {
			continue
		}
		for _, failure := range t.Failing {
			found = append(found, reconcile.Finding{
				Code: codeFormerTunnel, Subject: f.backend.Name(),
				Message: "cannot remove the previous tunnel, which may still carry packets: " + failure.Error(),
			})
		}
	}
	return found
}

// Observe implements [reconcile.Store].
func (f formerBackend) Observe(ctx context.Context) (map[string]bool, error) {
	present, err := f.present(ctx)
	return map[string]bool{f.backend.Name(): present}, err
}

// Apply implements [reconcile.Store].
func (f formerBackend) Apply(ctx context.Context, _ string, _ bool, _ *bool) error {
	return f.backend.Cleanup(ctx)
}

// Delete implements [reconcile.Store]. The key is always desired.
func (f formerBackend) Delete(context.Context, string, bool) error { return nil }

// hasVXLAN reports whether the host has a VXLAN device of a network, with any name, port and VNI.
func hasVXLAN(ctx context.Context, network string) (bool, error) {
	ns, err := netif.Current()
	if err != nil {
		return false, err
	}
	defer ns.Close()

	links, err := ns.Snapshot(ctx)
	return slices.ContainsFunc(links, func(l netif.Link) bool {
		return l.Kind == "vxlan" && l.Alias == "cnikit vxlan "+network
	}), err
}

package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

// A changeover is the backend of a node that sends with one backend and receives with both.
//
// A running cluster passes four states, in either direction:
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

var (
	_ overlay.IncrementalBackend = (*changeover)(nil)
	_ overlay.ComparingBackend   = (*changeover)(nil)
	_ overlay.DescribedBackend   = (*changeover)(nil)
)

func (c *changeover) sender() overlay.DescribedBackend {
	if c.encrypts {
		return c.wireguard
	}
	return c.vxlan
}

// Name returns the name of the backend that sends.
func (c *changeover) Name() string { return c.sender().Name() }

// Overhead returns the greater one, so that pods have their MTU before their path changes.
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

// SetTopology begins with the sender, so that a running round cannot delete the routes of the other backend first.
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

// Contradicted implements [overlay.ComparingBackend].
func (c *changeover) Contradicted(ctx context.Context, t overlay.Topology) ([]string, error) {
	names, err := c.wireguard.Contradicted(ctx, t)
	if err != nil {
		return nil, err
	}
	more, err := c.vxlan.Contradicted(ctx, c.forVXLAN(t))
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

// Describe names the packets of VXLAN in both states, because only these need the protection of the filter.
func (c *changeover) Describe() overlay.Description {
	v, w, sender := c.vxlan.Describe(), c.wireguard.Describe(), c.sender().Describe()
	receiver := w
	if c.encrypts {
		receiver = v
	}
	mtu := func() int {
		own := sender.MTU()
		return min(own, cmp.Or(receiver.MTU(), own))
	}
	return overlay.Description{
		Packets: v.Packets, Device: sender.Device, DeviceKind: sender.DeviceKind, TunnelAddresses: true,
		Encrypted: sender.Encrypted,

		// A receiver that fails is a warning: pods still work.
		Essential: sender.Essential,
		Local:     slices.Concat(sender.Local, receiver.Essential, receiver.Local),

		MTU: mtu, Findings: sender.Findings, ChecksRoutes: sender.ChecksRoutes, Problems: w.Problems,
		Obstacles: func() error { return errors.Join(v.Obstacles(), w.Obstacles()) },
		Advertise: func() (overlay.Parameters, map[string]string) {
			tunnel, _ := v.Advertise()
			narrow, data := w.Advertise()
			tunnel.MTU = min(tunnel.MTU, cmp.Or(narrow.MTU, tunnel.MTU))
			return tunnel, data
		},
	}
}

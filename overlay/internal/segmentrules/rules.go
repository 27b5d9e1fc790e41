package segmentrules

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// Config configures [Rules].
type Config struct {
	Network string // It selects the links, as in [segment.Of], and names the tables.
	NetNS   string // It is the path of the node's network namespace, or "" for that of the process.
	Port    int    // The nodes receive the segments' datagrams at this UDP port.

	// SkipAcceptForward removes the network's rule from the host's forward chains, and adds none.
	SkipAcceptForward bool
}

// Rules keeps the tables and the forward rule of one network. Of the nodes it uses only the addresses. Its methods are
// safe for concurrent use.
type Rules struct {
	config  Config
	keepers map[family]*nft.Keeper

	nodes  opaque.Table[netip.Addr, struct{}]
	tables opaque.Table[family, tableState]

	cluster    hostfirewall.Cluster
	forwarding *hostfirewall.Forwarding
	inspector  *hostfirewall.Inspector
}

const tablePrefix = "cnikit_segments_"

// New checks the configuration. It does no I/O.
func New(c Config) (*Rules, error) {
	switch {
	case c.Network == "" || len(c.Network) > 200:
		return nil, fmt.Errorf("network=%q: cannot name an nftables table; use 1 to 200 bytes", c.Network)
	case c.Port < 1 || c.Port > 65535:
		return nil, fmt.Errorf("port=%d: not a UDP port; use 1 to 65535", c.Port)
	}

	r := &Rules{config: c, keepers: map[family]*nft.Keeper{}}
	for _, f := range families() {
		r.keepers[f] = nft.NewKeeper(c.NetNS, byte(f), tablePrefix+c.Network)
	}

	r.forwarding, r.inspector = hostfirewall.New(hostfirewall.Network{
		NetNS: c.NetNS, Owner: tablePrefix + ruleset.Short(c.Network, ruleset.MaxNetwork), Nodes: r.cluster.Nodes,
		Bridges: segment.Of(c.Network).BridgePrefix(), AcceptsForward: !c.SkipAcceptForward,
		Tunnel: hostfirewall.Tunnel{
			// With a VNI, the sample packets get a source port, without which many rules cannot be evaluated.
			Packets: overlay.Packets{Port: c.Port, VNI: 1}, NeverTracked: true,
			TracksArriving: func() bool { return false },
		},
	})

	nodes := batch.Store[netip.Addr, struct{}]{Read: r.readNodes, Write: r.writeNodes}
	r.nodes = batch.Table("segment nodes", nodes, reconcile.TableOptions[netip.Addr, struct{}]{
		DeleteFloor: -1, Format: func(a netip.Addr, _ struct{}) string { return a.String() },
	})
	r.tables = reconcile.NewTable("segment rules", tableStore{r}, reconcile.TableOptions[family, tableState]{
		After: []reconcile.Target{r.nodes}, Unaffected: true, Format: r.formatTable,
	})
	return r, nil
}

// Describe returns the findings and obstacles. No segment may be created before the essential targets have converged.
func (r *Rules) Describe() overlay.Description {
	return overlay.Description{Essential: []reconcile.Target{r.tables}, Obstacles: r.obstacles, Findings: r.findings}
}

// Targets returns the targets for an engine.
func (r *Rules) Targets() []reconcile.Target {
	return []reconcile.Target{r.nodes, r.tables, r.forwarding.Target()}
}

// SetTopology sets all nodes. If the topology lacks this node or its address, the last known one stays.
func (r *Rules) SetTopology(t overlay.Topology) {
	var self overlay.Peer
	switch last := r.cluster.Nodes(); {
	case t.Self != nil && hostnet.CheckAddress(t.Self.Underlay) == nil:
		self = withOnlyAddresses(*t.Self)[0]
	case last != nil:
		self = last.Self
	default:
		return
	}

	r.cluster.Replace(self, withOnlyAddresses(t.Peers...))
	r.nodes.Replace(addressesOf(t.Peers))
	r.forwarding.Update()

	want := map[family]tableState{}
	for _, f := range families() {
		want[f] = r.desired()
	}
	r.tables.Replace(want)
}

// ChangePeers applies a change of the other nodes. Call it only after SetTopology has received this node.
func (r *Rules) ChangePeers(c overlay.Change) {
	r.cluster.Change(overlay.Change{Removed: withOnlyAddresses(c.Removed...), Added: withOnlyAddresses(c.Added...)})

	var removed []netip.Addr
	for a := range addressesOf(c.Removed) {
		if !r.cluster.IsNode(a) { // Nodes behind NAT may share an address.
			removed = append(removed, a)
		}
	}
	r.nodes.Amend(addressesOf(c.Added), removed)
}

// withOnlyAddresses returns the nodes without their Pod CIDRs, paths and tunnels, which belong to the primary network.
func withOnlyAddresses(nodes ...overlay.Peer) []overlay.Peer {
	all := make([]overlay.Peer, len(nodes))
	for i, n := range nodes {
		all[i] = overlay.Peer{Name: n.Name, Underlay: n.Underlay, Public: n.Public, SiteAddress: n.SiteAddress}
	}
	return all
}

// addressesOf returns the addresses from which the peers send, and at which they receive.
func addressesOf(peers []overlay.Peer) map[netip.Addr]struct{} {
	all := make(map[netip.Addr]struct{}, len(peers))
	for _, p := range peers {
		for _, a := range hostfirewall.AddressesOf(p) {
			if hostnet.CheckAddress(a) == nil { // The devices report the others.
				all[a] = struct{}{}
			}
		}
	}
	return all
}

// desired returns the desired state of each table.
func (r *Rules) desired() tableState {
	self := cmp.Or(r.cluster.Nodes(), &hostfirewall.Nodes{}).Self
	own := []netip.Addr{self.Underlay, cmp.Or(self.SiteAddress, self.Public)}
	return tableState{own: slices.DeleteFunc(own, func(a netip.Addr) bool { return !a.IsValid() })}
}

// Watch triggers the targets after another program has changed the rules, until ctx ends.
func (r *Rules) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	loops := []func(context.Context) error{
		func(ctx context.Context) error { return r.pollFindings(ctx, trigger) },
	}
	for _, keeper := range r.keepers {
		loops = append(loops, func(ctx context.Context) error {
			return keeper.Watch(ctx, func() { trigger(r.Targets()...) })
		})
	}
	if !r.config.SkipAcceptForward {
		loops = append(loops, func(ctx context.Context) error { return r.forwarding.Watch(ctx, trigger) })
	}
	return wait.Together(ctx, loops...)
}

// Cleanup removes all rules. Call it only after the segments are gone, because it opens them.
func (r *Rules) Cleanup(ctx context.Context) error {
	errs := []error{r.forwarding.Remove(ctx)}
	for _, keeper := range r.keepers {
		errs = append(errs, keeper.Do((*nft.Conn).Remove))
	}
	return errors.Join(errs...)
}

package policy

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// isolatedPorts are the host-side links of the isolated pods. The rules need them for broadcast, multicast and
// link-local packets, whose addresses identify no pod. They are read from the kernel, so they depend neither on the CNI
// plugin nor on attachments.
type isolatedPorts struct {
	ports   [directions][]string // bridge ports
	bridges []string             // bridges that drop such packets on all ports, because ports cannot be checked

	// Without SkipOwnNode, these identify the pods that are isolated for egress. Bridged pods are matched by MAC address,
	// because the input hook sees the bridge instead of its port.
	links, macs []string
}

// These name the sets of isolated ports in the inet table.
const (
	closedBridges = "closed_bridges"
	egressLinks   = "egress_links"
	egressMACs    = "egress_macs"
)

func (d isolatedPorts) sets() map[string]nft.Set {
	return map[string]nft.Set{
		closedBridges: linkSet(d.bridges...), egressLinks: linkSet(d.links...), egressMACs: setOf(nft.SourceMAC, d.macs),
	}
}

func setOf(field nft.Field, keys []string) nft.Set {
	set := nft.Set{Type: nft.SetType{}.Of(field)}
	for _, key := range slices.Compact(slices.Sorted(slices.Values(keys))) {
		set.Keys = append(set.Keys, nft.Key{Bytes: key})
	}
	return set
}

func linkSet(names ...string) nft.Set {
	var keys []string
	for _, name := range names {
		var padded [16]byte // IFNAMSIZ
		copy(padded[:], name)
		keys = append(keys, string(padded[:]))
	}
	return setOf(nft.OutLink, keys)
}

// portTable returns the bridge-family table, because only that family sees bridge ports. The table exists only while
// a port is isolated.
func (d isolatedPorts) portTable() nft.Table {
	if len(d.ports[ingress])+len(d.ports[egress]) == 0 {
		return nft.Table{}
	}

	ipv4, ipv6 := nft.Is(nft.EtherType, 0x08, 0x00), nft.Is(nft.EtherType, 0x86, 0xdd)
	return nft.Table{
		Active: true,
		Sets: map[string]nft.Set{
			"ingress_ports": linkSet(d.ports[ingress]...), "egress_ports": linkSet(d.ports[egress]...),
		},
		Chains: map[string]nft.Chain{
			"ports": {Hook: nft.Filter(nft.Forward, beforeBrNetfilter), Rules: []nft.Rule{
				rule("unicast IPv4", nft.Accept(), ipv4, // most frames, which then need no look-up
					nft.IsNot(nft.PacketType, packetBroadcast), nft.IsNot(nft.PacketType, packetMulticast)),
				rule("from isolated pods", nft.Goto("isolated"), nft.In("egress_ports", nft.InLink)),
				rule("to isolated pods", nft.Goto("isolated"), nft.In("ingress_ports", nft.OutLink)),
			}},
			"isolated": {Rules: []nft.Rule{
				acceptDiscovery(ipv6, neighborSolicitation),
				rule("broadcast and multicast", nft.Drop(), ipv4, isMulticast()),
				rule("broadcast and multicast", nft.Drop(), ipv6, isMulticast()),
				rule("from link-local addresses", nft.Drop(), ipv6, isLinkLocal(nft.Source6)),
				rule("to link-local addresses", nft.Drop(), ipv6, isLinkLocal(nft.Dest6)),
			}},
		},
	}
}

// portsOf returns the links of the isolated pods. An isolated IP that is not behind any known link could be behind any
// opaque port, such as a tap, so all of those are then isolated too.
func (c Config) portsOf(r *Rules, ends []nl.FarEnd) (found isolatedPorts) {
	for d, chains := range r.isolated {
		closed := func(a netip.Addr) bool { return c.Audit.enforces(r, direction(d), a) && !chains[a].allowsAll() }
		anyLost := slices.ContainsFunc(notBehind(ends, chains), closed)

		for _, end := range ends {
			mayHideLost := end.Opaque && anyLost
			if !slices.ContainsFunc(end.Addrs, closed) && !mayHideLost {
				continue
			}

			if end.Port {
				found.ports[d] = append(found.ports[d], end.Name)
			}
			switch {
			case c.SkipOwnNode || direction(d) == ingress:
			case !end.Port:
				found.links = append(found.links, end.Name)
			case len(end.MAC) == 6:
				found.macs = append(found.macs, string(end.MAC))
			default: // without a MAC address, the pod cannot be told from the rest of the bridge
				found.links = append(found.links, c.Bridge)
			}
		}
	}
	return found
}

// locatePorts asks the kernel for the links of the isolated pods. Inspecting a link's far end takes three netlink
// requests, so it reuses k.ends for unchanged pods. If a changed pod is not found that way, it inspects all links.
func (k *kernel) locatePorts(ctx context.Context, r *Rules, changedIPs epochs) (isolatedPorts, error) {
	needsLinks := k.Bridge != "" || !k.SkipOwnNode
	if !r.isolatesAny() || !needsLinks {
		return isolatedPorts{}, nil
	}

	c, err := nl.Open()
	if err != nil {
		return isolatedPorts{}, err
	}
	defer c.Close()

	if k.located != nil {
		wanted := k.addressesToFind(r, changedIPs)
		ends, err := nl.ViewOf(ctx).FarEnds(c, k.Bridge, unchangedEnds(k.ends, wanted))
		if err == nil && len(notBehind(ends, wanted)) == 0 {
			k.ends = ends
			return k.portsOf(r, ends), nil
		}
	}

	k.ends, err = c.FarEnds(k.Bridge)
	k.endsReadAt = time.Now()
	return k.portsOf(r, k.ends), err
}

// addressesToFind returns the isolated addresses that have changed, or that were not isolated in k.located.
func (k *kernel) addressesToFind(r *Rules, changedIPs epochs) map[netip.Addr]bool {
	wanted := map[netip.Addr]bool{}
	for _, chains := range r.isolated {
		for a := range chains {
			if changedIPs.has(a) || !k.located.isolates(a) {
				wanted[a] = true
			}
		}
	}
	return wanted
}

// unchangedEnds returns the far ends that have IPs, but none of the wanted ones, by link index.
func unchangedEnds(ends []nl.FarEnd, wanted map[netip.Addr]bool) map[int]nl.FarEnd {
	unchanged := make(map[int]nl.FarEnd, len(ends))
	for _, end := range ends {
		if len(end.Addrs) > 0 && !slices.ContainsFunc(end.Addrs, func(a netip.Addr) bool { return wanted[a] }) {
			unchanged[end.Index] = end
		}
	}
	return unchanged
}

// notBehind returns the addresses that are not assigned to any of the far ends.
func notBehind[V any](ends []nl.FarEnd, addresses map[netip.Addr]V) []netip.Addr {
	lost := maps.Clone(addresses)
	for _, end := range ends {
		for _, a := range end.Addrs {
			delete(lost, a)
		}
	}
	return slices.Collect(maps.Keys(lost))
}

// withoutPorts is the fallback for a kernel that refuses the bridge-family table: it closes the whole bridge instead of
// single ports.
func (k *kernel) withoutPorts(d isolatedPorts) isolatedPorts {
	if d.portTable().Active {
		d.ports, d.bridges = [directions][]string{}, []string{k.Bridge}
	}
	return d
}

// isolatePorts finds the ports of the isolated pods, and writes the bridge-family table. If it cannot find them, it
// closes the whole bridge to broadcast, multicast and link-local packets.
func (k *kernel) isolatePorts(ctx context.Context, r *Rules, changedIPs epochs) error {
	found, err := k.locatePorts(ctx, r, changedIPs)
	if err != nil {
		k.located = nil
		if k.Bridge != "" {
			k.isolatedPorts.bridges = []string{k.Bridge}
			k.isolatedPorts.links = append(k.isolatedPorts.links, k.Bridge)
		}
		return fmt.Errorf("find the links of the isolated pods: %w", err)
	}

	err = k.bridgeTable.Do(func(w *nft.Conn) (err error) {
		have := k.isolatedPorts.portTable()
		if k.located == nil || !have.Active { // otherwise we know the table, and its watcher reports changes
			have, err = w.Read()
		}

		switch want := found.portTable(); {
		case err == nil && samePorts(have, want):
			return nil
		case want.Active:
			return w.Repair(have, want)
		}
		return w.Remove()
	})
	if err != nil {
		found = k.withoutPorts(found)
	}
	if len(found.bridges) > 0 && !k.noPortTable {
		k.Log.Warn("all pods of the bridge lose broadcast, multicast and link-local packets; "+
			"use a kernel with CONFIG_NF_TABLES_BRIDGE, and load the module nft_meta_bridge", "error", err)
	}

	k.isolatedPorts, k.located = found, r
	k.noPortTable = len(found.bridges) > 0
	return nil
}

func samePorts(have, want nft.Table) bool {
	return have.Equal(want) && (have.Chains == nil) == (want.Chains == nil) // a dormant table is not a missing one
}

// endsMaxAge limits how long Observe reuses k.ends.
const endsMaxAge = time.Minute

// observePorts reports whether the kernel isolates the ports that the rules need. It moves the port sets from sets to
// k.portSets, because a layout keeps them empty.
func (k *kernel) observePorts(ctx context.Context, sets map[string]nft.Set, r *Rules) bool {
	k.portSets = map[string]nft.Set{}
	for name, empty := range (isolatedPorts{}).sets() {
		if keys, exists := sets[name]; exists {
			k.portSets[name], sets[name] = keys, empty
		}
	}
	if r == nil {
		return false
	}

	// A change to the table does not affect the pods' links, so the cache stays valid. Any other observation is a resync,
	// which reads everything again.
	tableChanged := k.tableChanged.Swap(false)
	if !tableChanged || time.Since(k.endsReadAt) > endsMaxAge {
		k.located = nil
	}

	want, err := k.locatePorts(ctx, r, nil)
	if k.noPortTable {
		want = k.withoutPorts(want)
	}
	if err != nil || !k.hasPorts(want) {
		k.located = nil
		return false
	}

	k.isolatedPorts, k.located = want, r
	return true
}

// hasPorts reports whether k.portSets and the bridge-family table isolate exactly the ports in d.
func (k *kernel) hasPorts(d isolatedPorts) bool {
	if !(nft.Table{Sets: k.portSets}).Equal(nft.Table{Sets: d.sets()}) {
		return false
	}

	var have nft.Table
	err := k.bridgeTable.Do(func(w *nft.Conn) (err error) {
		have, err = w.Read()
		return err
	})

	want := d.portTable()
	unreadableButUnneeded := err != nil && !want.Active
	return k.noPortTable || unreadableButUnneeded || samePorts(have, want)
}

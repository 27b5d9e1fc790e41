package policy

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestPacketsFollowTheNaiveEvaluator(t *testing.T) {
	for seed := range rounds(t, 1, 3) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			followModel(t, seed, min(rounds(t, 2, 20), 20), func(*Config) {}, TCP, UDP)
		})
		t.Run(fmt.Sprint(seed, " with tiers"), func(t *testing.T) {
			followModel(t, seed, min(rounds(t, 2, 20), 20), withTiers, TCP, UDP)
		})
	}
}

func followModel(t *testing.T, seed, steps int, option func(*Config), protocols ...Protocol) {
	r := newTestNode(t, ownNode, option).wire(protocols...)
	m := newModel(seed, r.Sink())
	for range steps {
		for range 4 {
			m.step(r.Sink())
		}
		r.settle()
		r.require(connections(protocols...), m.allows)
		r.require(connectionsToNode(protocols...), m.allows)
	}
}

func connectionsToNode(protocols ...Protocol) (all []connection) {
	for host := range localHosts {
		for family, gateway := range gatewaysOf(host) {
			for _, protocol := range protocols {
				for _, port := range ports {
					all = append(all, connection{protocol, addressesOf(host)[family], netip.AddrPortFrom(gateway, port)})
				}
			}
		}
	}
	return all
}

func TestInGuests(t *testing.T) {
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			modules := []string{"veth", "bridge", "nf_tables", "nft_ct", "nf_conntrack_netlink"}
			if kernel == "6.1" || kernel == "6.12" { // their nf_tables needs it, but modules.dep does not list it
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			more := []string{"br_netfilter", "nft_meta_bridge", "sctp"}
			withoutMore := "^TestGuestWithoutBridgeNetfilter$"
			if kernel == "6.1" { // later kernels have counters as a part of nf_tables
				more = append(more, "nft_objref")
				withoutMore = "^TestGuestWithout(BridgeNetfilter|Counters)$"
			}
			guest.Test(t, "^(TestGuestSCTP|TestUpdatesDoNotReplaceTheTable|TestReusedAddress|TestOwnNode|"+
				"TestOnlyIsolatedPodsLoseMulticast|TestOpenConnectionsFollowTheRules|TestOnlyTheOwnBridgeIsFiltered|"+
				"TestHooksFollowIsolation|TestConnectionsFromBeforeTheHooksKeepTheirDirection|"+
				"TestAConnectionFromDuringAFlushFollowsTheRules|"+
				"TestGuestWithoutLog)$", guest.Options{Kernel: kernel, Modules: append(modules, more...)})
			guest.Test(t, withoutMore, guest.Options{Kernel: kernel, Modules: modules})
		})
	}
}

func TestGuestSCTP(t *testing.T) {
	testenv.InGuest(t)
	followModel(t, 1, 5, func(*Config) {}, SCTP)
	followModel(t, 1, 3, withTiers, SCTP)
}

func TestGuestWithoutBridgeNetfilter(t *testing.T) {
	testenv.InGuest(t)
	r := newTestNode(t)
	r.withoutBridgeNetfilter = true
	r.wire(TCP, UDP)
	require.ErrorContains(t, checkBridges(), "load the module br_netfilter")
	r.enforce(Cluster{Pods: shop().Pods})
	r.Sink().replace(shop())
	r.must(r.Wait(t.Context(), attachmentOf(podAt(other, "other"))))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorContains(t, r.Wait(ctx, attachmentOf(podAt(db, "db"))), "load the module br_netfilter")
	r.reach(true, addressesOf(farWeb), addressesOf(db), dbPort)
	r.reach(false, addressesOf(outside), addressesOf(db), dbPort)

	r.must(r.node.Conn.DelLink(r.node.Link(r.config.Bridge))) // a node that routes between its pods needs no module
	ctx, cancel = context.WithTimeout(t.Context(), patience)
	defer cancel()
	r.must(r.Wait(ctx, attachmentOf(podAt(db, "db"))))
}

func TestNodeAndPodsAlwaysReachEachOther(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	r.enforce(shop())
	r.reach(true, gatewaysOf(db), addressesOf(db), closedPort)
	r.reach(true, addressesOf(db), gatewaysOf(db), closedPort)
	r.reach(false, addressesOf(db), addressesOf(outside), closedPort)
}

// The rules of the table "proxy" stand for Services and for hostPort.
func TestPoliciesApplyToTranslatedDestinations(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	r.run("nft", `table inet proxy {
		chain pre { type nat hook prerouting priority -100
			meta l4proto { tcp, udp } th dport 80 dnat ip to 10.0.1.2:255
			meta l4proto { tcp, udp } th dport 80 dnat ip6 to [fd00:1::2]:255
			meta l4proto { tcp, udp } th dport 255 dnat ip to 10.0.1.2:256
			meta l4proto { tcp, udp } th dport 255 dnat ip6 to [fd00:1::2]:256
		}
		chain post { type nat hook postrouting priority 100
			ip saddr 10.0.1.2 ip daddr 10.0.1.2 masquerade
			ip6 saddr fd00:1::2 ip6 daddr fd00:1::2 masquerade
		}
	}`)
	r.enforce(shop())
	for _, front := range [][]netip.Addr{
		{netip.MustParseAddr("10.96.0.1"), netip.MustParseAddr("fd00:96::1")}, gatewaysOf(outside),
	} {
		for host, allowed := range map[int]bool{db: true, web: true, farWeb: true, other: false, outside: false} {
			r.reach(allowed, addressesOf(host), front, 80)
		}
		r.reach(false, addressesOf(web), front, dbPort)
	}
}

func TestOtherAddressesOnTheBridgeDoNotBypassPolicies(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	const port = 300 // only the database listens
	server := r.socket(r.at[addressesOf(db)[0]], UDP, netip.IPv6Unspecified(), port)
	defer unix.Close(server)
	r.must(unix.SetNonblock(server, true), unix.SetsockoptInt(server, unix.SOL_IP, unix.IP_MULTICAST_ALL, 1))
	for mark, c := range []Cluster{{}, shop()} {
		r.enforce(c)
		open := mark == 0
		r.reach(open, []netip.Addr{linkLocalOf(other), addressesOf(other)[1]},
			[]netip.Addr{linkLocalOf(db), linkLocalOf(db)}, dbPort)
		r.reach(open, []netip.Addr{linkLocalOf(db)}, addressesOf(other)[1:], dbPort)
		r.reach(true, addressesOf(web), addressesOf(other), dbPort)
		for i, to := range []string{"10.0.1.255", "ff02::1", "224.0.0.1"} {
			p := r.dial(connection{UDP, addressesOf(other)[i%2], netip.AddrPortFrom(netip.MustParseAddr(to), port)})
			defer unix.Close(p.fd)
			p.mark = byte(10*mark + i + 1)
			p.send()
			require.Equal(t, open, probe{fd: server, mark: p.mark}.answered(waitFor(open)), to)
		}
	}
}

// flow returns a connection with replies.
func (r *testNode) flow(from, to netip.Addr) *probe {
	p := r.dial(connection{UDP, from, netip.AddrPortFrom(to, dbPort)})
	r.Cleanup(func() { _ = unix.Close(p.fd) })
	require.True(r, p.answered(patience), p)
	p.mark++
	return &p
}

func TestReusedAddress(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	c := shop()
	former := podAt(db, "web")
	former.Name, c.Pods[db].Addresses = "former", nil
	c.Pods = append(c.Pods, former)
	r.enforce(c)
	var kept, ended []*probe
	for i, a := range addressesOf(db) {
		kept = append(kept, r.flow(addressesOf(web)[i], a), r.flow(gatewaysOf(db)[i], a))
		ended = append(ended, r.flow(addressesOf(other)[i], a), r.flow(a, addressesOf(outside)[i]))
	}
	attachment := attachmentOf(podAt(db, "db"))
	r.Attach(attachment)
	r.must(r.Wait(t.Context(), attachment))
	r.reach(false, addressesOf(other), addressesOf(db), dbPort)
	for _, p := range ended {
		require.False(t, p.answered(silence), p)
	}
	for _, p := range kept {
		require.True(t, p.answered(patience), p)
	}
}

// The replies of a server would pass, because the new owner may connect to it.
func TestNewOwnerDoesNotInheritConnections(t *testing.T) {
	r, c := newTestNode(t).wire(), shop()
	c.Policies[0].Egress, c.Pods[db].Addresses = nil, nil
	r.enforce(c)
	attach := func(name string) {
		pod := podAt(db, "db")
		pod.Name, pod.Addresses = name, nil
		r.Sink().Pods.Set(pod)
		pod.Addresses = addressesOf(db)
		r.Attach(attachmentOf(pod))
		r.must(r.Wait(t.Context(), attachmentOf(pod)))
	}
	attach("first")
	udpFlows := r.udpFlows(addressesOf(db), addressesOf(outside), closedPort)
	attach("first")
	r.requireFlows(udpFlows, true)
	attach("second") // with the same rules
	for _, udpFlow := range udpFlows {
		require.False(t, udpFlow.passes(server, silence))
	}
}

// Hosts with bridges for virtual machines keep the sysctls at 0.
func TestOnlyTheOwnBridgeIsFiltered(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	r.must(r.node.Do(checkBridges))
	sysctls := []string{"net/bridge/bridge-nf-call-iptables", "net/bridge/bridge-nf-call-ip6tables"}
	for _, key := range sysctls {
		r.node.Sysctl(key, "0")
	}
	r.enforce(shop())
	r.reach(true, addressesOf(web), addressesOf(db), dbPort)
	r.reach(false, addressesOf(other), addressesOf(db), dbPort)
	for _, key := range sysctls {
		value, err := r.node.Conn.Sysctl(key)
		r.must(err)
		require.Equal(t, "0", value)
	}
}

func TestBridgeOptionsAreRepaired(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	r.enforce(shop())
	for _, option := range []string{"nf_call_iptables", "nf_call_ip6tables"} {
		r.run("ip", "link", "set", r.config.Bridge, "type", "bridge", option, "0")
		require.Eventually(t, func() bool {
			return strings.Contains(r.run("ip", "-d", "link", "show", r.config.Bridge), option+" 1")
		}, patience, silence)
	}
}

// Each update moves the database to another chain, while a neighbor sends denied packets.
func TestNoPacketPassesDuringUpdates(t *testing.T) {
	r := newTestNode(t).wire(UDP)
	r.enforce(shop())
	r.flow(addressesOf(web)[0], addressesOf(db)[0])
	p := r.dial(connection{UDP, addressesOf(web)[0], netip.AddrPortFrom(addressesOf(db)[0], closedPort)})
	defer unix.Close(p.fd)
	p.flood(rounds(t, 3, 200), func(i int) {
		changed := shop().Policies[0]
		changed.Ingress.Allow[0].Ports[0].Number = uint16(1000 + i)
		r.Sink().Policies.Set(changed)
		r.settle()
	})
	require.False(t, p.answered(silence))
}

package policy

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These tests need only kube-proxy's link. TestIPVS in overlay/agent has the kernel's IPVS.

func (r *testNode) addIPVSLink() {
	r.must(r.node.Conn.AddLink(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: nat.IPVSLink}})) // dummy may be missing
}

// requireSentOn requires an outcome for datagrams that the node sends from a client's addresses, as IPVS does.
func (r *testNode) requireSentOn(arrives bool, from, to []netip.Addr) {
	r.Helper()
	for i, a := range to {
		receiver := r.socket(r.at[a], UDP, a, dbPort)
		defer unix.Close(receiver)

		family, source, dest := unix.AF_INET6, sockaddr(from[i], 0), sockaddr(a, dbPort)
		level, transparent := unix.SOL_IPV6, unix.IPV6_TRANSPARENT
		if a.Is4() {
			family, source = unix.AF_INET, &unix.SockaddrInet4{Addr: from[i].As4()}
			dest = &unix.SockaddrInet4{Addr: a.As4(), Port: dbPort}
			level, transparent = unix.SOL_IP, unix.IP_TRANSPARENT
		}

		var sender int
		r.must(r.node.Do(func() (err error) {
			sender, err = unix.Socket(family, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
			return err
		}))
		defer unix.Close(sender)
		r.must(unix.SetNonblock(receiver, true), unix.SetsockoptInt(sender, level, transparent, 1))
		r.must(unix.Bind(sender, source))

		_ = unix.Sendto(sender, []byte{0}, 0, dest) // a drop is an error
		require.Equal(r, arrives, probe{fd: receiver}.answered(waitFor(arrives)), "%v > %v", from[i], a)
	}
}

func TestPacketsThatIPVSSendsOnAreJudged(t *testing.T) {
	for name, option := range map[string]func(*Config){"bridge": func(*Config) {}, "routed": routed} {
		t.Run(name, func(t *testing.T) {
			r := newTestNode(t, option).wire(TCP)
			r.addIPVSLink()
			r.enforce(shop())
			require.Eventually(t, func() bool { return slices.Contains(r.hooked(), "ipvs_egress") }, patience, silence)

			r.requireSentOn(false, addressesOf(other), addressesOf(db))
			r.requireSentOn(false, addressesOf(db), addressesOf(outside))
			r.requireSentOn(true, addressesOf(farWeb), addressesOf(db))
			r.requireSentOn(true, addressesOf(other), addressesOf(outside))

			// The node still reaches its pods, and answers them.
			r.requireSentOn(true, gatewaysOf(outside), addressesOf(db))
			r.receives(linkLocalOf(db), gatewaysOf(db)[0], gatewaysOf(db)[1].String(), true)
			r.requireFlows(r.udpFlows(addressesOf(db), gatewaysOf(db), 300), true)
		})
	}
}

func TestTheChainsForIPVSFollowItsLink(t *testing.T) {
	r := newTestNode(t)
	awaitHooks := func(names ...string) {
		t.Helper()
		require.Eventually(t, func() bool { return slices.Equal(r.hooked(), names) }, patience, silence)
	}

	r.enforce(ingressShop())
	awaitHooks("egress", "ingress")
	r.addIPVSLink()
	awaitHooks("egress", "ingress", "ipvs_ingress")
	require.Empty(t, r.Problems())

	saved := r.run("nft", "--stateless", "list ruleset")
	before := r.withoutElements()
	r.stop()
	r.start()
	r.enforce(ingressShop())
	require.Equal(t, before, r.withoutElements(), "a restart keeps them")

	r.stop()
	r.run("nft", "flush ruleset\n"+saved)
	require.Equal(t, saved, r.run("nft", "--stateless", "list ruleset"))

	r.must(nft.Flush(r.node.NS))
	r.start()
	_, err := r.Shut(t.Context(), map[netip.Addr]Standing{addressesOf(db)[0]: {Egress: true}})
	r.must(err)
	awaitHooks("egress", "ingress", "ipvs_egress")

	r.enforce(ingressShop())
	r.must(r.node.Conn.DelLink(r.node.Link(nat.IPVSLink)))
	awaitHooks("egress", "ingress")
}

func TestIPVSWithoutFIBIsAProblem(t *testing.T) {
	e := enforcerOf(t, shop())
	e.adaptToIPVS(ipvsUnchecked)
	requireProblem(t, e, codes.KubeProxyIPVS, nat.IPVSLink)
	require.NotContains(t, e.want.Chains, "ipvs_ingress", "the kernel would refuse the whole table")

	e.adaptToIPVS(withoutIPVS)
	require.Empty(t, e.Problems())
}

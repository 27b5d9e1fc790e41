package cnitest_test

import (
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestStateSeesIPSets(t *testing.T) {
	testenv.NetAdmin(t)
	n := newNamespace(t)
	before := look(t, n)
	testenv.Need(t, "ipset", n.Do(func() error {
		return netlink.IpsetCreate("left", "hash:net", netlink.IpsetCreateOptions{Counters: true})
	}))
	require.NoError(t, n.Do(func() error {
		return netlink.IpsetAdd("left", &netlink.IPSetEntry{IP: net.IP{10, 1, 0, 0}, CIDR: 16})
	}))
	require.Equal(t, "+ ipset left hash:net\n+ ipset left member 10.1.0.0 16", before.Diff(look(t, n)))
}

// The report names a program that is left, and its place.
func TestLeftProgramsAreNamed(t *testing.T) {
	testenv.Long(t)
	testenv.Kernel(t, testenv.Veth)
	testenv.RealRoot(t)
	for point, want := range map[string]string{
		"xdp": "bpf xdp/generic dev eth0", "tcx": "bpf tcx/ingress dev eth0",
		"tc": "filter bpf dev eth0 parent egress priority 1 protocol 0x0003 id 0x1",
	} {
		t.Run(point, func(t *testing.T) {
			t.Parallel()
			if point == "tcx" {
				testenv.Since(t, 6, 6, "TCX")
			}
			r, err := cnitest.Examine(t.Context(), brokenTarget(t, "chained", point+"-program-left"),
				cnitest.Options{Run: "^del/leaves-nothing$"})
			require.NoError(t, err)
			require.Regexp(t, `\+ container-0: `+want+` name left tag [0-9a-f]{16}`, r.Outcomes[0].Seen)
		})
	}
}

// The kernel is usually faster than the test, so the test delays the local route itself.
func TestStateWaitsForTheLocalRoute(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge)
	n := newNamespace(t)
	run(t, n, "ip", "link", "add", "d0", "type", "bridge")
	run(t, n, "ip", "link", "set", "d0", "addrgenmode", "none")
	run(t, n, "ip", "link", "set", "d0", "up")
	run(t, n, "ip", "addr", "add", "fd00::1/64", "dev", "d0", "nodad")
	require.Contains(t, look(t, n).String(), "route ipv6 fd00::1/128 dev d0 type 2")

	run(t, n, "ip", "route", "del", "local", "fd00::1", "dev", "d0")
	added := make(chan error)
	time.AfterFunc(50*time.Millisecond, func() {
		added <- n.Do(func() error {
			link, err := netlink.LinkByName("d0")
			if err != nil {
				return err
			}
			return netlink.RouteAdd(&netlink.Route{
				Dst: netlink.NewIPNet(net.ParseIP("fd00::1")), LinkIndex: link.Attrs().Index,
				Type: unix.RTN_LOCAL, Table: unix.RT_TABLE_LOCAL,
			})
		})
	})

	state := look(t, n)
	require.NoError(t, <-added)
	require.Contains(t, state.String(), "route ipv6 fd00::1/128 dev d0 type 2")
}

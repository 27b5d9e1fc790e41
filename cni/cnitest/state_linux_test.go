package cnitest_test

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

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

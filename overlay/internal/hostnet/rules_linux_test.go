package hostnet

import (
	"net/netip"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
)

// newSingleNode returns a node without peers that has pods of both families, and a second NIC. Table 101 is as
// cloud-init writes it.
func newSingleNode(t *testing.T) (*rig.Host, *RouteMonitor) {
	h := rig.NewHost(t)
	h.Bridge("eth0", "192.0.2.1/24", "2001:db8::1/64")
	h.Bridge("eth1", "198.51.100.1/24", "2001:db8:1::1/64")
	h.Bridge("cni0", "10.1.1.1/24", "fd00:1::1/64")
	h.IP("route add 192.0.2.0/24 dev eth0 table 101", "route add default via 192.0.2.9 table 101",
		"route add default via 2001:db8::9 table 101")

	m := &RouteMonitor{Device: "tun0", Bridge: "cni0", NetNS: h.Path()}
	self := peer("a", "192.0.2.1", "10.1.1.0/24")
	self.PodCIDRs = append(self.PodCIDRs, netip.MustParsePrefix("fd00:1::/64"))
	m.Update(&self, overlay.Change{})
	return h, m
}

// The kernel's own lookup tells whether the node's replies reach its pods.
func TestRulesThatCutPodsFromTheirNodeAreFoundAndCured(t *testing.T) {
	const cloudInit = "ip rule add from 192.0.2.1 lookup 101"
	for name, commands := range map[string]string{
		"cloud-init":          cloudInit,
		"IPv6":                "ip -6 rule add from 2001:db8::1 lookup 101",
		"subnet":              "ip rule add from 192.0.2.0/24 lookup 101",
		"all sources":         "ip rule add lookup 101",
		"local packets":       "ip rule add iif lo lookup 101",
		"priority 1":          cloudInit + " priority 1",
		"priority 0":          cloudInit + " priority 0",
		"two rules":           cloudInit + "; ip rule add from 192.0.2.0/24 lookup 101",
		"main table too late": cloudInit + " priority 5; ip rule add to 10.1.0.0/16 lookup main priority 6",

		"no rule":                "ip link",
		"second NIC":             "ip rule add from 198.51.100.1 lookup 101; ip -6 rule add from 2001:db8:1::1 lookup 101",
		"marked packets":         cloudInit + " fwmark 7",
		"forwarded packets":      cloudInit + " iif eth1",
		"other destinations":     cloudInit + " to 203.0.113.0/24",
		"no default route":       cloudInit + "; ip route del default table 101",
		"empty table":            "ip rule add from 192.0.2.1 lookup 102",
		"suppressed default":     cloudInit + " suppress_prefixlength 0",
		"throw route":            cloudInit + "; ip route add throw 10.0.0.0/8 table 101",
		"route to the pods":      cloudInit + "; ip route add 10.1.1.0/24 dev cni0 table 101",
		"earlier table for pods": cloudInit + "; ip route add 10.1.1.0/24 dev cni0 table 7; ip rule add lookup 7",
		"main table first":       cloudInit + "; ip rule add lookup main suppress_prefixlength 0",
		"after the main table":   cloudInit + " priority 40000",
	} {
		t.Run(name, func(t *testing.T) {
			h, m := newSingleNode(t)
			reachesPods := func() bool {
				routes := h.Run("ip route get 10.1.1.7 from 192.0.2.1; ip -6 route get fd00:1::7 from 2001:db8::1")
				return strings.Count(routes, "dev cni0") == 2
			}

			h.Run(commands)
			require.NoError(t, m.Scan())
			found := m.Findings()
			if reachesPods() {
				require.Empty(t, found)
				return
			}

			require.Len(t, found, 1)
			require.Equal(t, "policy-route", found[0].Code)
			require.Contains(t, found[0].Message, "table 101")
			require.NotContains(t, found[0].Fix, "delete")

			h.Run(regexp.MustCompile(`"(.*)"`).FindStringSubmatch(found[0].Fix)[1])
			require.True(t, reachesPods(), found[0].Fix)
			require.NoError(t, m.Scan())
			require.Empty(t, m.Findings())
		})
	}
}

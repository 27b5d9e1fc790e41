package agent_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestANodeKeepsTheBridgeThatItsFirewallNames(t *testing.T) {
	t.Parallel()
	r := newBridgeNode(t)
	r.shutDown(t)
	r.do(t, "iptables -A INPUT -i lo -j ACCEPT", "iptables -A INPUT -i eth0 -j ACCEPT",
		"iptables -A INPUT -i cni0 -j ACCEPT", "iptables -P INPUT DROP")

	r.startWithoutModule(t)
	r.awaitFinding(t, finding{Code: codes.BrNetfilterMissing, Text: []string{"firewall", "cni0"}})
	require.Equal(t, combinedBridge, r.presentList(t).Plugins[0].Type)
	require.NotContains(t, readText(t, r.statusFile()), "reboot")

	r.stop(t)
	r.do(t, "iptables -A INPUT -i veth+ -j ACCEPT")
	r.startWithoutModule(t)
	r.awaitPlugin(t, combinedPTP)
}

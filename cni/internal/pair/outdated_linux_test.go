package pair_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/plugintest"
)

// withAgent makes the plugin depend on a report with these keys beside "ready", and returns its file.
func (n *node) withAgent(t *testing.T, keys string) string {
	t.Helper()
	dir, err := os.MkdirTemp("/run", "cnikit-test-")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })

	file := filepath.Join(dir, "status.json")
	require.NoError(t, os.WriteFile(file, []byte(`{"ready": true, `+keys+`}`), 0o600))
	n.keys = fmt.Sprintf(`, "readyFile": %q, "addNeedsReady": true`, file)
	return file
}

// The configuration has 10.1.0.0/24 and fd00:1::/64.
func TestOnlyASubnetThatTheNodeHasLostIsRefused(t *testing.T) {
	const (
		ipv4  = `["10.1.0.0/24"]`
		both  = `["10.1.0.0/24", "fd00:1::/64"]`
		more  = `["10.1.0.0/24", "fd00:1::/64", "10.2.0.0/24"]`
		wider = `["10.1.0.0/23", "fd00:1::/48"]`
		half  = `["10.1.0.0/25", "fd00:1::/64"]`
	)
	t.Parallel()
	for name, c := range map[string]struct{ podCIDRs, subnets, lost string }{
		"a Pod CIDR was added":                  {podCIDRs: more, subnets: more},
		"the Pod CIDRs have grown":              {podCIDRs: wider, subnets: wider},
		"the template has a range":              {podCIDRs: ipv4, subnets: both},
		"a Pod CIDR was removed":                {podCIDRs: ipv4, subnets: ipv4, lost: "fd00:1::/64"},
		"a Pod CIDR has shrunk":                 {podCIDRs: half, subnets: half, lost: "10.1.0.0/24"},
		"older agent, a Pod CIDR was added":     {podCIDRs: more, subnets: "null"},
		"older agent, the template has a range": {podCIDRs: ipv4, subnets: "null"},
		"older agent, a Pod CIDR has shrunk":    {podCIDRs: half, subnets: "null", lost: "10.1.0.0/24"},
	} {
		t.Run(name, func(t *testing.T) {
			eachKind(t, func(t *testing.T, n *node) {
				n.withAgent(t, `"podCIDRsFor": "pods", "podCIDRs": `+c.podCIDRs+`, "subnets": `+c.subnets)

				err := n.run(cni.CommandAdd, newPod(t, 8080))
				if c.lost == "" {
					require.NoError(t, err)
					return
				}
				plugintest.RequireCode(t, err, cni.CodeTryAgain, "the subnet "+c.lost)
			})
		})
	}
}

func TestAnADDWaitsForTheNextReport(t *testing.T) {
	const next = `{"ready": true, "podCIDRsFor": "pods", "podCIDRs": ["10.1.0.0/24", "fd00:1::/64", "10.2.0.0/24"]}`
	t.Parallel()
	for name, keys := range map[string]string{
		"the agent is starting":         `"confirmSocket": "@gone", "podCIDRs": ["10.9.0.0/24"]`,
		"the conflist is a step beyond": `"podCIDRsFor": "pods", "podCIDRs": ["10.1.0.0/24"], "subnets": ["10.1.0.0/24"]`,
	} {
		t.Run(name, func(t *testing.T) {
			eachKind(t, func(t *testing.T, n *node) {
				file, pod := n.withAgent(t, keys), newPod(t, 8080)
				require.NoError(t, os.WriteFile(file+".new", []byte(next), 0o600))
				defer time.AfterFunc(100*time.Millisecond, func() { _ = os.Rename(file+".new", file) }).Stop()

				require.NoError(t, n.run(cni.CommandAdd, pod))
			})
		})
	}
}

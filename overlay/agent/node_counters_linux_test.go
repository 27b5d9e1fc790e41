package agent_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEveryDropHasACounter(t *testing.T) {
	long(t)
	const template = `{"cniVersion":"1.1.0","name":"cnikit","plugins":[{"type":"cnikit-%s","ipMasq":true,%s
		"ipam":{"type":"cnikit-ipam","dataDir":%q,"ranges":[[{"subnet":"10.244.1.0/24"}],[{"subnet":"fd00:1::/64"}]]}},
		{"type":"cnikit-portmap","capabilities":{"portMappings":true}}]}`

	for _, c := range []struct {
		plugin, keys string
		tables       []string
	}{
		{"bridge", `"isGateway":true,"macspoofchk":true,`, []string{
			"bridge cnikit_sources_cnikit", "bridge cnikit_policy_cnikit", "bridge cnikit_macs",
		}},
		{"ptp", "", []string{"inet cnikit_sources_cnikit"}},
	} {
		t.Run(c.plugin, func(t *testing.T) {
			t.Parallel()
			r := newClusterPolicyRig(t)
			r.put(t, "template", fmt.Sprintf(template, c.plugin, c.keys, r.path("leases")))
			r.runWithPolicies("-conflist-template", r.path("template"), "-network-policy-own-node",
				"-network-policy-log", "-network-policy-audit-namespaces=new")

			db := r.newPod(t, "db").named("shop/db")
			db.mapPort(8080, 80)
			require.NoError(t, db.add(t))
			r.awaitCountedDrops(t,
				append(c.tables, "inet cnikit_overlay_cnikit", "inet cnikit_policy_cnikit", "inet cnikit_hostports")...)
		})
	}
	t.Run("wireguard", func(t *testing.T) {
		t.Parallel()
		c := newWireGuardCluster(t)
		c.publishKeys(t)
		c.start(t, "-backend=wireguard")
		c.hosts[0].awaitCountedDrops(t, "inet cnikit_wireguard_cnikit")
	})
}

package agent_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
)

// The short resync makes the targets look at the node in the middle of ADDs and DELs.
func TestOnlyOtherProgramsCauseRepairs(t *testing.T) {
	long(t)
	for _, plugin := range []string{"bridge", "ptp"} {
		t.Run(plugin, func(t *testing.T) {
			t.Parallel()
			r := newGateRig(t)
			r.api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"all"},
				"spec":{"podSelector":{},"policyTypes":["Ingress","Egress"]}}`)
			r.runWithPolicies("-plugin="+plugin, "-network-policy-own-node", "-resync=50ms")

			start := func(i int) *pod {
				name := fmt.Sprint("p", i)
				r.api.putJSON("Pod", localPod(name))
				p := r.newPod(t, name).named("shop/" + name)
				p.ports = []map[string]any{{"hostPort": 7000 + i, "containerPort": 7000, "protocol": "udp"}}
				require.NoError(t, p.add(t))
				status := fmt.Sprintf(`"podIPs":[{"ip":%q},{"ip":%q}]`, p.ips[0], p.ips[1])
				r.api.putJSON("Pod", shopPod(name, `"nodeName":"a"`, status))
				return p
			}
			repairs := func(target string) int {
				page := r.awaitPage(t, "/metrics", "drift_repaired_total")
				return sum(page, `drift_repaired_total\{target="`+target+`"\} (\d+)`)
			}

			for i := range 4 { // each is the node's first and last pod
				require.NoError(t, start(i).del(t))
			}
			start(4)
			for i := range 4 {
				require.NoError(t, start(5+i).del(t))
			}
			r.awaitStatus(t, isSettled)
			require.Zero(t, repairs(".*"))

			// A repair does not count if the rules are due to change anyway, as just after the last DEL.
			rig.Await(t, "a flush is counted", func() bool {
				r.do(t, "nft flush ruleset")
				r.awaitOutput(t, "nft list tables", "inet cnikit_policy_cnikit", 1)
				r.awaitOutput(t, "nft list tables", "inet cnikit_hostports", 1)
				return repairs("policy rules") > 0 && repairs("rules of plugins") > 0
			})
		})
	}
}

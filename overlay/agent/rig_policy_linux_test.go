package agent_test

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
)

// rbacFix is in the error of an ADD that waits for policies which the agent may not read.
const rbacFix = "add the verbs list and watch"

func policiesForbidden() finding {
	return finding{Code: codes.PolicySourceError, Text: []string{rbacFix}}
}

func policiesHold(r report) bool { return r.Ready && r.Targets["policy rules"].Converged }

// gateRig is a node with -network-policy alone. In the namespace "shop", only web may reach db.
type gateRig struct {
	*host
	t     *testing.T
	api   *apiServer
	extra []string // flags
}

func newGateRig(t *testing.T) *gateRig {
	h := newHost(t)
	return &gateRig{host: h, t: t, api: newShopAPI(t, h)}
}

// newClusterPolicyRig is a gateRig with a cluster policy instead of the NetworkPolicy. In the namespaces with the label
// tenant, except "system", pods deny the pods of "system". The namespace "plain" lacks the label.
func newClusterPolicyRig(t *testing.T) *gateRig {
	r := newGateRig(t)
	r.api.Delete("networkpolicies", "shop/db")
	r.api.putJSON("Namespace", `{"metadata":{"name":"shop","labels":{"tenant":"a"}}}`,
		`{"metadata":{"name":"system"}}`, `{"metadata":{"name":"plain"}}`)
	r.api.putJSON("Pod", `{"metadata":{"namespace":"plain","name":"plain"},"spec":{"nodeName":"a"}}`)
	r.api.putJSON("CustomResourceDefinition", `{"metadata":{"name":"`+clusterPolicyCRD+`"},
		"spec":{"versions":[{"name":"v1beta1","served":true}]},
		"status":{"conditions":[{"type":"Established","status":"True"}]}}`)
	const system = `{"key":"kubernetes.io/metadata.name","operator":%q,"values":["system"]}`
	r.api.putJSON("ClusterNetworkPolicy", fmt.Sprintf(`{"metadata":{"name":"tenants"},
		"spec":{"tier":"Admin","priority":1,
		"subject":{"namespaces":{"matchExpressions":[{"key":"tenant","operator":"Exists"},`+system+`]}},
		"ingress":[{"action":"Deny","from":[{"namespaces":{"matchExpressions":[`+system+`]}}]}]}}`, "NotIn", "In"))
	return r
}

func (r *gateRig) run(flags ...string) {
	r.startOn(r.t, r.api, r.pluginFlags(r.t, slices.Concat(flags, r.extra)...)...)
}

func (r *gateRig) enforce() {
	r.run("-network-policy", "-network-policy-routers=vpn")
	r.awaitConflistWith(r.t, `"gate"`)
}

// runWithPolicies starts the agent, and waits until it enforces the policies.
func (r *gateRig) runWithPolicies(flags ...string) {
	r.run(append(flags, "-network-policy")...)
	r.awaitConflistWith(r.t, `"gate"`)
	r.awaitPage(r.t, "/metrics", "cnikit_policy_listed 1")
	r.awaitStatus(r.t, policiesHold)
}

func (r *gateRig) startForbidden() {
	r.api.forbidPolicies()
	r.enforce()
	r.awaitFinding(r.t, policiesForbidden())
}

// try attaches "namespace/name". The pod gets the lowest free addresses.
func (r *gateRig) try(name string) (*pod, error) {
	cursors, _ := filepath.Glob(r.path("leases", "cnikit", "last_reserved_ip*"))
	for _, cursor := range cursors {
		require.NoError(r.t, os.Remove(cursor))
	}
	p := r.newPod(r.t, path.Base(name)).named(name)
	return p, p.add(r.t)
}

func (r *gateRig) add(name string) *pod {
	p, err := r.try(name)
	require.NoError(r.t, err)
	return p
}

func (r *gateRig) requireWaits(name, reason string) {
	_, err := r.try(name)
	require.ErrorContains(r.t, err, reason)
	require.Equal(r.t, cni.CodeTryAgain, cni.AsError(err).Code)
}

// awaitRestricted waits until the tables have the addresses of exactly these pods.
func (r *gateRig) awaitRestricted(pods ...*pod) {
	r.t.Helper()
	nft := cnitest.Tool(r.t, "nft")
	const list = `for family in bridge inet; do "$0" list set $family cnikit_sources_cnikit sources4; done`
	require.EventuallyWithT(r.t, func(t *assert.CollectT) {
		table, _ := r.ns.Command(r.t.Context(), "sh", "-c", list, nft).CombinedOutput()
		require.Equal(t, len(pods), strings.Count(string(table), `" . `), string(table))
		for _, p := range pods {
			require.Regexp(t, fmt.Sprintf(`"%s" \. %s\b`, netif.HostName(p.name, "eth0"), p.ips[0]), string(table))
		}
	}, patience, step)
}

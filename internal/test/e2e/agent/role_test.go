package agent

import (
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
)

// The agent learns of the CRD from discovery, which the API server allows to everybody.
func (s *scene) testRoleWithoutClusterPolicies() {
	const removeLastTwoRules = `[{"op": "remove", "path": "/rules/4"}, {"op": "remove", "path": "/rules/3"}]`
	role := s.kubectl("patch", "clusterrole", "cnikit", "--type=json", "--patch="+removeLastTwoRules, "--output=yaml")
	require.NotRegexp(s, "- (customresourcedefinitions|clusternetworkpolicies)", role)

	s.join(1)
	h := s.newHost(1)
	h.start("-network-policy")
	s.await(func() (bool, any) {
		metrics := h.metrics()
		return strings.Contains(metrics, "cnikit_policy_listed 1"), metrics
	})

	namesTheFlag := func(st status) bool {
		return slices.ContainsFunc(st.Warnings, func(w string) bool {
			return strings.Contains(w, "-network-policy-cluster=false")
		})
	}
	content := func(st status) bool { return well(st) && !namesTheFlag(st) }
	h.awaitStatus(content)

	_, crd, err := binaries.ClusterPolicyCRD(s.Context())
	require.NoError(s, err)
	s.kubectl("apply", "--server-side", "--validate=false", "-f", crd)
	defer s.kubectl("delete", "-f", crd)
	h.awaitStatus(namesTheFlag)

	s.kubectl("delete", "clusterrole", "cnikit") // the patch owns its rules, so an apply would conflict
	s.apply("cnikit.yaml")
	h.awaitStatus(content)
}

package kube

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// nextDiscovery is the longest time between two successful discoveries.
const nextDiscovery = 20 * time.Second

// withoutClusterRules gives the source a ClusterRole for NetworkPolicies only.
func (c *cluster) withoutClusterRules() {
	c.refused[definitions], c.refused[clusterPlural] = http.StatusForbidden, http.StatusForbidden
}

func (c *cluster) discoveries() int {
	return len(slices.DeleteFunc(c.api.Requests(), func(r fakeapi.Request) bool { return r.Resource != "" }))
}

func TestWithoutTheCRDItsPermissionsAreNotNeeded(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.withoutClusterRules()
		c.put(apiPod("db", "a"))

		// The group and the version may have other resources.
		other := apiDefinition("True", "v1beta1")
		other.SetName("adminnetworkpolicies." + clusterGroup)
		c.put(other)

		s := c.startTiered(Options{})
		c.has("db@a")
		require.NoError(c, s.err)

		c.pass(10 * time.Minute)
		require.NoError(c, s.err)
		require.Empty(c, s.policies.String())
		require.Equal(c, 1, s.policies.calls)
		require.LessOrEqual(c, c.discoveries(), 3*61)

		c.do(func() { clear(c.refused) })
		c.pass(2 * time.Minute)
		before := c.discoveries()
		c.pass(time.Minute)
		require.Equal(c, before, c.discoveries(), "the watch of the CRD has taken over")
	})
}

func TestACRDThatCannotBeReadIsAFailure(t *testing.T) {
	for _, version := range []string{"v1beta1", "v1alpha2", "v9"} {
		inCluster(t, func(c *cluster) {
			c.withoutClusterRules()
			c.put(apiDefinition("True", version))
			s := c.startTiered(Options{})

			require.Equal(c, "not listed", s.policies.String())
			require.ErrorIs(c, s.err, ErrClusterPoliciesUnread, version)
			requireCode(c, s.err, codes.APIForbidden, clusterPlural)

			c.delete(definitions, definitionName)
			c.pass(nextDiscovery)
			require.Empty(c, s.policies.String())
			require.NoError(c, s.err)
		})
	}
}

func TestALaterCRDIsNoticedWithoutThePermissions(t *testing.T) {
	for _, forbidden := range [][]string{{definitions, clusterPlural}, {definitions}, {clusterPlural}} {
		inCluster(t, func(c *cluster) {
			for _, resource := range forbidden {
				c.refused[resource] = http.StatusForbidden
			}
			s := c.startTiered(Options{})
			require.NoError(c, s.err)

			c.put(apiDefinition("True", "v1beta1"))
			c.put(apiClusterPolicy("p", acceptNetworks))
			c.pass(nextDiscovery)
			require.ErrorIs(c, s.err, ErrClusterPoliciesUnread, forbidden)

			c.do(func() { c.refused = map[string]int{"": http.StatusServiceUnavailable} })
			c.pass(2 * time.Minute)
			require.ErrorIs(c, s.err, ErrClusterPoliciesUnread, "an outage doesn't make the policies known")

			c.do(func() { clear(c.refused) })
			c.pass(2 * time.Minute)
			require.NoError(c, s.err)
			require.Equal(c, "p", s.policies.String())
		})
	}
}

func TestOnlyNotFoundShowsThatTheCRDIsAbsent(t *testing.T) {
	for _, page := range []string{clusterGroup, clusterGroup + "/v1beta1", clusterGroup + "/v1alpha2"} {
		for _, code := range []int{http.StatusForbidden, http.StatusTooManyRequests, http.StatusServiceUnavailable} {
			inCluster(t, func(c *cluster) {
				c.withoutClusterRules()
				c.refused["/apis/"+page] = code
				s := c.startTiered(Options{})
				c.pass(time.Minute)
				require.Equal(c, "not listed", s.policies.String())
				require.Error(c, s.err)

				c.do(func() { delete(c.refused, "/apis/"+page) })
				c.pass(2 * time.Minute)
				require.Empty(c, s.policies.String())
				require.NoError(c, s.err)
			})
		}
	}
}

// A restarting API server forbids all requests for a moment.
func TestPoliciesThatWereListedDoNotCountAsUnread(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiDefinition("True", "v1beta1"))
		c.put(apiClusterPolicy("p", acceptNetworks))
		s := c.startTiered(Options{})

		c.do(c.withoutClusterRules)
		c.api.EndWatches(nil)
		c.pass(time.Minute)
		require.Error(c, s.err)
		require.NotErrorIs(c, s.err, ErrClusterPoliciesUnread)
		require.Equal(c, "p", s.policies.String())
	})
}

func TestDiscoveryTakesOverWhenThePermissionIsRevoked(t *testing.T) {
	inCluster(t, func(c *cluster) {
		s := c.startTiered(Options{})

		c.do(c.withoutClusterRules)
		c.api.EndWatches(nil)
		c.pass(time.Minute)
		require.NoError(c, s.err)

		c.put(apiDefinition("True", "v1beta1"))
		c.pass(nextDiscovery)
		require.ErrorIs(c, s.err, ErrClusterPoliciesUnread)
	})
}

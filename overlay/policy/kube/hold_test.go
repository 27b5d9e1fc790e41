package kube

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPolicyWaitsBrieflyForItsPeers(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"list":     func(c *cluster) { c.holdScopes() },
		"deadline": func(c *cluster) { c.pass(time.Millisecond) },
		"new pod":  func(c *cluster) { c.put(labeled("shop/new", "a", "")) },
	} {
		inCluster(t, func(c *cluster) {
			c.api.Put(apiPod("db", "a", "10.0.0.2"), apiPod("web", "b", "10.0.1.2"), apiPolicy("shop", denyAll))
			v := c.startView(Options{})
			c.holdScopes("shop")
			successor := apiPolicy("shop", fromPods)
			successor.Name = "successor"
			c.put(successor)
			c.delete(policies, "shop/p")
			c.pass(maxHold - time.Millisecond)
			require.Equal(c, "shop/p", v.policies.String(), name)
			end(c)
			require.Equal(c, "shop/successor", v.policies.String(), name)
		})
	}
}

func TestPolicyDoesNotWaitForAFailedList(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a", "10.0.0.2"))
		v := c.startView(Options{})
		c.do(func() { c.refused["/shop/pods"] = http.StatusForbidden })
		c.put(apiPolicy("shop", fromPods))
		require.Equal(c, "shop/p", v.policies.String())
	})
}

const everywhere, inTeamX = `{"namespaces":{}}`, `{"namespaces":{"matchLabels":{"team":"x"}}}`

// A Deny with labels denies every pod that is not listed.
func TestDenyWaitsForTheListOfAllPods(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"list":     func(c *cluster) { c.holdScopes() },
		"deadline": func(c *cluster) { c.pass(time.Millisecond) },
		"new pod":  func(c *cluster) { c.put(labeled("shop/new", "a", "")) },
	} {
		inCluster(t, func(c *cluster) {
			c.api.Put(apiNamespace("shop"), apiPod("db", "a", "10.0.0.2"), apiPolicy("shop", denyAll))
			v := c.startView(Options{PodCIDRs: cidrOf})
			c.holdScopes("*")
			c.put(apiTier(everywhere, "Deny", inTeamX))
			c.delete(policies, "shop/p")
			c.pass(longHold - time.Millisecond)
			require.Empty(c, v.tiers.all(), name)
			require.Equal(c, "shop/p", v.policies.String(), "%s: it stays until its successor is in force", name)
			end(c)
			require.Len(c, v.tiers.all(), 1, name)
			require.Empty(c, v.policies.String(), name)
		})
	}
}

func TestFirstPodUnderADenyWaitsForTheListOfAllPods(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiNamespace("shop"), apiPod("web", "b", "10.0.1.2"), apiTier(everywhere, "Deny", inTeamX))
		v := c.startView(Options{PodCIDRs: cidrOf})
		c.holdScopes("*")
		c.put(apiPod("db", "a"))
		c.pass(longHold - time.Millisecond)
		require.Empty(c, v.pods.String())
		c.holdScopes()
		require.Equal(c, "shop/db shop/web", v.pods.String())
	})
}

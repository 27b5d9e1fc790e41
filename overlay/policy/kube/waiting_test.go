package kube

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func TestAWaitingPodEndsTheBackoff(t *testing.T) {
	for _, outage := range []time.Duration{25 * time.Second, 5 * time.Minute} {
		inCluster(t, func(c *cluster) {
			var waiting atomic.Bool
			c.put(apiPod("db", "a"))
			c.put(apiPolicy("shop", denyAll))
			c.put(apiDefinition("True", "v1beta1"))
			s := c.startTiered(Options{Waiting: waiting.Load})

			c.do(func() {
				c.refused[""] = http.StatusServiceUnavailable
				c.api.EndWatches(nil)
			})
			c.pass(outage)
			require.Error(c, s.err)

			c.do(func() { clear(c.refused) })
			waiting.Store(true)
			c.pass(5 * time.Second)
			require.NoError(c, s.err)
		})
	}
}

// startTenants starts a source with eight watches of peers, and then makes the API server answer with a fault.
func (c *cluster) startTenants(fault *fakeapi.Reply) *view {
	for i := range 8 {
		c.tenant(i)
	}
	v := c.startView(Options{})
	c.pass(time.Minute)

	c.api.Intercept(func(fakeapi.Request) *fakeapi.Reply { return fault })
	c.api.EndWatches(nil)
	c.pass(0)
	return v
}

func TestAllWatchesRecoverTogether(t *testing.T) {
	for _, fault := range []*fakeapi.Reply{{Err: syscall.ECONNREFUSED}, {Code: http.StatusServiceUnavailable}} {
		for _, outage := range []time.Duration{25 * time.Second, 65 * time.Second, 10 * time.Minute} {
			inCluster(t, func(c *cluster) {
				v := c.startTenants(fault)
				before := len(c.api.Requests())
				c.pass(outage)
				require.LessOrEqual(c, len(c.api.Requests())-before, 1+int(outage/(2*time.Second)), "one request retries")

				before = len(c.api.Requests())
				c.api.Intercept(c.intercept)
				for i := range 8 {
					c.api.Delete(allPods, fmt.Sprintf("n%d/far", i))
				}
				c.pass(5500 * time.Millisecond)
				require.NotContains(c, v.pods.String(), "far", outage)

				lists := map[time.Time]bool{}
				for _, r := range c.api.Requests()[before:] {
					if r.Verb == "list" && strings.HasPrefix(r.Namespace, "n") {
						lists[r.Time] = true
					}
				}
				if outage < 30*time.Second {
					require.Empty(c, lists, "the watches resume")
				} else {
					require.Len(c, lists, 8, "each watch lists again, at its own time")
				}
			})
		}
	}
}

func TestProbesSpareABusyServer(t *testing.T) {
	for pause, fault := range map[time.Duration]*fakeapi.Reply{
		30 * time.Second: {Code: http.StatusTooManyRequests},
		20 * time.Second: {Code: http.StatusServiceUnavailable, Header: http.Header{"Retry-After": {"20"}}},
	} {
		inCluster(t, func(c *cluster) {
			c.startTenants(fault)
			c.pass(2 * time.Minute)
			before := len(c.api.Requests())
			c.pass(10 * time.Minute)

			probes := c.api.Requests()[before:]
			require.Greater(c, len(probes), 5)
			for i := range probes[1:] {
				require.GreaterOrEqual(c, probes[i+1].Time.Sub(probes[i].Time), pause)
			}
		})
	}
}

func TestBrokenResourceDoesNotKeepTheOthersWaiting(t *testing.T) {
	inCluster(t, func(c *cluster) {
		v := c.startTenants(&fakeapi.Reply{Err: syscall.ECONNREFUSED})
		c.pass(time.Minute)

		c.do(func() { c.refused[clusterPlural] = http.StatusInternalServerError })
		c.api.Intercept(c.intercept)
		c.delete(allPods, "n0/far")
		c.pass(10 * time.Second)
		require.NotContains(c, v.pods.String(), "n0/far")
	})
}

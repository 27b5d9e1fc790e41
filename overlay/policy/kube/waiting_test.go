package kube

import (
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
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

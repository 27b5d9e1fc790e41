// Package metrics exports the state of a WireGuard backend to Prometheus, as cnikit_wireguard_*. It is a package of its
// own, so that other programs do not link the client library.
//
// Labels never contain a node or a key, so the number of series does not grow with the network;
// use [wireguard.Backend.Status] for individual peers. Each scrape reads the device once.
package metrics

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/overlay/wireguard"
)

// session is the time for which the keys of a handshake are valid.
const session = 3 * time.Minute

type collector struct {
	status              func() (wireguard.Status, error)
	peers, age, pending *prometheus.Desc
}

// NewCollector returns a collector that calls status, usually [wireguard.Backend.Status], for each scrape. A status
// without a key, such as the zero value, yields no series.
func NewCollector(status func() (wireguard.Status, error)) prometheus.Collector {
	const prefix = "cnikit_wireguard_"
	return &collector{
		status: status,
		peers: prometheus.NewDesc(prefix+"peers", "Other nodes by state: connected (handshake within three minutes), "+
			"idle (older handshake), no_handshake (none, or no answer any more) or no_key.", []string{"state"}, nil),
		age: prometheus.NewDesc(prefix+"oldest_handshake_age_seconds",
			"Longest time since any peer's last handshake; idle peers do not renew their handshakes.", nil, nil),
		pending: prometheus.NewDesc(prefix+"rotation_pending",
			"Whether a key rotation is waiting for the new key to appear in the node's record.", nil, nil),
	}
}

// Describe implements [prometheus.Collector].
func (c *collector) Describe(to chan<- *prometheus.Desc) {
	to <- c.peers
	to <- c.age
	to <- c.pending
}

// Collect implements [prometheus.Collector].
func (c *collector) Collect(to chan<- prometheus.Metric) {
	status, err := c.status()
	if err != nil {
		to <- prometheus.NewInvalidMetric(c.peers, err)
		return
	}
	if status.Keys.Current == "" {
		return
	}

	counts := map[string]float64{"connected": 0, "idle": 0, "no_handshake": 0, "no_key": 0}
	var oldest time.Duration
	for _, p := range status.Peers {
		switch age := time.Since(p.Handshake); {
		case p.PublicKey == "":
			counts["no_key"]++
		case p.Handshake.IsZero() || p.Unanswered:
			counts["no_handshake"]++
		case age < session:
			counts["connected"]++
			oldest = max(oldest, age)
		default:
			counts["idle"]++
			oldest = max(oldest, age)
		}
	}

	for state, count := range counts {
		to <- prometheus.MustNewConstMetric(c.peers, prometheus.GaugeValue, count, state)
	}
	to <- prometheus.MustNewConstMetric(c.age, prometheus.GaugeValue, oldest.Seconds())

	var pending float64
	if status.Keys.Next != "" {
		pending = 1
	}
	to <- prometheus.MustNewConstMetric(c.pending, prometheus.GaugeValue, pending)
}

package metrics_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/overlay/wireguard/metrics"
)

func ExampleNewCollector() {
	status := func() (wireguard.Status, error) { // usually the method Status of the backend
		return wireguard.Status{Keys: wireguard.Keys{Current: "own"}, Peers: []wireguard.PeerStatus{
			{Node: "a", PublicKey: "a", Handshake: time.Now()},
			{Node: "b", PublicKey: "b", Handshake: time.Now().Add(-10 * time.Minute)},
			{Node: "c", PublicKey: "c"},
			{Node: "d"},
			{Node: "e"},
			{Node: "f", PublicKey: "f", Handshake: time.Now().Add(-10 * time.Minute), Unanswered: true},
		}}, nil
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(metrics.NewCollector(status))
	families, err := registry.Gather()
	if err != nil {
		fmt.Println(err)
		return
	}
	for _, family := range families {
		for _, m := range family.GetMetric() {
			name := family.GetName()
			for _, label := range m.GetLabel() {
				name += " " + label.GetValue()
			}
			fmt.Printf("%s %.1g\n", name, m.GetGauge().GetValue())
		}
	}
	// Output:
	// cnikit_wireguard_oldest_handshake_age_seconds 6e+02
	// cnikit_wireguard_peers connected 1
	// cnikit_wireguard_peers idle 1
	// cnikit_wireguard_peers no_handshake 2
	// cnikit_wireguard_peers no_key 2
	// cnikit_wireguard_rotation_pending 0
}

func TestWithoutStatus(t *testing.T) {
	var failure error
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(metrics.NewCollector(func() (wireguard.Status, error) { return wireguard.Status{}, failure }))
	families, err := registry.Gather()
	require.NoError(t, err)
	assert.Empty(t, families)

	failure = errors.New("no answer")
	_, err = registry.Gather()
	assert.ErrorContains(t, err, "no answer")
}

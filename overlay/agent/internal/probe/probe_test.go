package probe

import (
	"maps"
	"strconv"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/overlay"
)

func TestTrafficNamesThePacketsOfTheBackend(t *testing.T) {
	for want, d := range map[string]overlay.Description{
		"packets with pod IPs":                 {},
		"UDP port 4789":                        {Packets: overlay.Packets{Port: 4789}},
		"the UDP port of the encrypted tunnel": {Packets: overlay.Packets{Port: 4789}, Encrypted: true},
		"IP protocol 50":                       {Packets: overlay.Packets{Protocol: 50}, Encrypted: true},
		"IP protocols 4 and 41":                {Packets: overlay.Packets{Protocol: 41}},
	} {
		assert.Contains(t, Traffic(overlay.Peer{}, overlay.Peer{Path: overlay.Tunnel}, d), want)
	}
}

func TestSamplesAreSmallAndReachAllPeers(t *testing.T) {
	var peers []overlay.Peer
	for i := range 100 {
		peers = append(peers, overlay.Peer{Name: strconv.Itoa(i)})
	}
	p, seen := &Prober{Size: 5, silent: map[string]overlay.Problem{"7": {}, "left": {}}}, map[string]overlay.Peer{}
	for round := range 20 {
		sample := p.sample(peers, 42+round*p.Size)
		assert.LessOrEqual(t, len(sample), 6)
		assert.Contains(t, sample, "7")
		maps.Copy(seen, sample)
	}
	assert.Len(t, seen, 100)
	assert.Len(t, p.Problems(), 1)
}

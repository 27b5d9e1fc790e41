package probe

import (
	"maps"
	"strconv"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/overlay"
)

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

package probe

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A wire is a simulated path.
type wire struct {
	width, delay int // bytes, rounds
	burst        int // packets that pass in a round; 0: all
	loss         float64
	random       *rand.Rand
	underway     [][]int
}

func (w *wire) exchange(sizes []int) (replies []int) {
	for _, size := range sizes {
		if size <= w.width && w.random.Float64() >= w.loss && (w.burst == 0 || len(replies) < w.burst) {
			replies = append(replies, size)
		}
	}
	w.underway = append(w.underway, replies)
	if len(w.underway) <= w.delay {
		return nil
	}
	return w.underway[len(w.underway)-1-w.delay]
}

func TestTheSearchFindsTheExactWidth(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, mtu := range []int{1450, 8950} {
		for width := 500; width <= mtu; width++ {
			for _, w := range []wire{{}, {loss: 0.3}, {delay: 2}} {
				w.width, w.random = width, random
				require.Equal(t, width, largestPassing(t.Context(), mtu, w.exchange), "loss %v, delay %d", w.loss, w.delay)
			}
		}
	}
}

func TestLossIsNotTakenForANarrowPath(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for percent := range 101 {
		for i := range 200 {
			w := wire{width: 1450, loss: float64(percent) / 100, delay: i % 5, burst: i % 3, random: random}
			require.Contains(t, []int{0, 1450}, largestPassing(t.Context(), 1450, w.exchange), "loss %v", w.loss)
		}
	}
}

func TestTheSearchEndsOnADeadPath(t *testing.T) {
	var dead wire
	assert.Zero(t, largestPassing(t.Context(), 1450, dead.exchange))
	assert.Len(t, dead.underway, maxRounds)
}

package agent

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyASmallHeapGrowsByMoreThanHalf(t *testing.T) {
	for mebibytes, percent := range map[uint64]int{0: 200, 2: 200, 7: 100, 14: 50, 400: 50} {
		require.Equal(t, percent, gcPercent(mebibytes<<20), "%d MiB", mebibytes)
	}
}

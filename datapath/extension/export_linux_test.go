package extension

import (
	"math"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
)

// OwnMaps returns the maps that a server would give to the programs for slots. It needs no kernel with freplace.
func OwnMaps(s Server) (map[string]*ebpf.Map, error) {
	svc, err := newService(s)
	if err != nil {
		return nil, err
	}

	own, err := svc.openOwnMaps()
	if err != nil {
		return nil, err
	}
	defer own.handover.Close()
	return own.maps, own.handover.CatchUp()
}

// HoldPins holds the pins of a directory until the test ends, and returns the full and the quick check of them.
func HoldPins(t *testing.T, dir string) (restore func() (bool, error), untouched func() bool) {
	pins, err := holdPins(dir, math.MaxInt)
	require.NoError(t, err)
	t.Cleanup(pins.close)
	return pins.restore, pins.untouched
}

package extension

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

var errRefused = errors.New("refused")

// A history has the loads of one set of hooks.
type history struct{ loadFailures }

func newHistory() *history { return &history{loadFailures{byKey: map[string]*holds{}}} }

func (h *history) fail(place string)          { h.note("key", place, errRefused, false) }
func (h *history) succeed(place string)       { h.note("key", place, nil, false) }
func (h *history) giveUp(place string) bool   { return h.note("key", place, errRefused, true) }
func (h *history) withheld(place string) bool { return h.recent("key", place) != nil }

// await returns for how many seconds the hooks of a place are withheld.
func (h *history) await(place string) (seconds int) {
	for ; h.withheld(place); seconds++ {
		time.Sleep(time.Second)
	}
	return seconds
}

func TestOnePlacesFailureIsHeldOnlyForIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHistory()
		for _, want := range []int{5, 10, 20, 40, 80, 160, 300, 300} {
			h.fail("bad")
			h.fail("bad")
			require.False(t, h.withheld("other"))
			require.Equal(t, want, h.await("bad"))
		}

		h.succeed("bad")
		h.fail("bad")
		require.Equal(t, 5, h.await("bad"))
	})
}

func TestTwoFailuresInARowAreHeldForAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHistory()
		h.fail("one")
		for _, want := range []int{5, 10, 20, 40, 80, 160, 300, 300} {
			h.fail("two")
			require.Equal(t, want, h.await("other"))
		}

		h.fail("two")
		h.succeed("other")
		require.False(t, h.withheld("other"))
		require.True(t, h.withheld("two"))
	})
}

// With Always, bad pods retry for good.
func TestPlacesThatFailedBesideASuccessDontCountForAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHistory()
		for _, bad := range []string{"one", "two"} {
			h.fail(bad)
			h.succeed("other")
		}

		for range 10 {
			for _, bad := range []string{"one", "two"} {
				h.await(bad)
				h.fail(bad)
				require.False(t, h.withheld("other"))
			}
		}
	})
}

func TestALoadThatTheHostGaveUpIsExcusedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHistory()
		h.fail("bad")
		for _, deleted := range []string{"one", "two"} {
			require.True(t, h.giveUp(deleted))
			require.False(t, h.withheld(deleted))
			require.False(t, h.giveUp(deleted))
			require.True(t, h.withheld(deleted))
		}
		require.False(t, h.withheld("other"))
	})
}

// Cilium loads all devices in one attempt, stops at the first failure, and starts over after ten seconds.
func TestARefusedReleaseLetsCiliumStart(t *testing.T) {
	for _, devices := range []int{1, 2, 3, 50} {
		synctest.Test(t, func(t *testing.T) {
			h := newHistory()
			attempt := func() bool {
				for i := range devices {
					if device := fmt.Sprint("eth", i); !h.withheld(device) {
						h.fail(device)
						return false
					}
				}
				return true
			}

			for began := time.Now(); !attempt(); time.Sleep(10 * time.Second) {
				require.Less(t, time.Since(began), 90*time.Second, "%d devices", devices)
			}
		})
	}
}

func TestFailuresOfDeletedPodsAreForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHistory()
		for i := range 2000 {
			pod := fmt.Sprint("job-", i)
			h.note("key", pod, errRefused, i%2 == 0)
			h.note("hooks of "+pod, pod, errRefused, false)
			time.Sleep(10 * time.Second)
		}

		assert.Less(t, len(h.byKey), 40)
		assert.Less(t, len(h.byKey["key"].places), 40)
	})
}

func TestAPodIsOnePlaceAcrossItsSandboxes(t *testing.T) {
	sandbox := func(link string) string { return Context{Kind: Pod, Interface: link, PodName: "web"}.place() }
	assert.Equal(t, sandbox("lxc1"), sandbox("lxc2"))
	assert.NotEqual(t, Context{Kind: Device, Interface: "eth0"}.place(), Context{Kind: Device, Interface: "eth1"}.place())
	assert.NotEmpty(t, Context{Kind: Socket}.place())
}

func TestIsGivenUp(t *testing.T) {
	visible := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(visible, "running", "hooks"), 0o700))
	canceled, cancel := context.WithCancel(t.Context())
	cancel()

	givenUp := func(ctx context.Context, took time.Duration, load ...string) bool {
		slot := &wire.Slot{PinPath: filepath.Join(append(load, "hooks", "slot")...)}
		return isGivenUp(ctx, &wire.InstrumentRequest{Hooks: []*wire.Slot{slot}}, took)
	}
	assert.True(t, givenUp(canceled, time.Second, visible, "running"))
	assert.True(t, givenUp(t.Context(), time.Second, visible, "removed"))
	assert.False(t, givenUp(canceled, time.Minute, visible, "running"), "the extension hangs")
	assert.False(t, givenUp(t.Context(), time.Second, visible, "unmounted", "running"), "it lacks the bpffs")
}

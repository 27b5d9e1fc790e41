package attach_test

import (
	"os"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/attach"
)

// orphanedFirewall attaches a firewall with a rule as a filter, which keeps running without pins, and removes them.
// Maps that are pinned by name are in w.Root.
func orphanedFirewall(t *testing.T, spec *ebpf.CollectionSpec) (*wire, *attach.Attachment) {
	w := newWire(t)
	a := w.open(t, "a")
	setRule(t, must(a.ApplyWith(bare(t, spec), w.points(clsact), pinsIn(w.Root)))(t).Collection)
	require.NoError(t, a.Close())
	require.NoError(t, os.RemoveAll(w.Root))
	return w, w.open(t, "a")
}

func pinnedFirewall() *ebpf.CollectionSpec {
	spec := firewall(clsact)
	spec.Maps["rules"].Pinning = ebpf.PinByName
	return spec
}

func TestApplyWithKeepsAnOrphansMaps(t *testing.T) {
	t.Parallel()
	for name, spec := range map[string]*ebpf.CollectionSpec{"own": firewall(clsact), "pinned by name": pinnedFirewall()} {
		t.Run(name, func(t *testing.T) {
			w, a := orphanedFirewall(t, spec)
			for range 2 { // the second load needs the restored pin
				requireRuns(t, a, must(a.ApplyWith(bare(t, spec), w.points(clsact), pinsIn(w.Root)))(t), w.points(clsact))
				assert.True(t, w.guards(t, clsact))
			}
		})
	}
}

func TestOrphansMapThatIsPinnedByName(t *testing.T) {
	t.Parallel()
	rule := func(t *testing.T, w *wire) uint32 {
		m := must(ebpf.LoadPinnedMap(w.Root+"/rules", nil))(t)
		defer m.Close()
		return lookup[uint32](t, m, 0)
	}

	t.Run("is refused if it has changed, unless it is fresh", func(t *testing.T) {
		w, a := orphanedFirewall(t, pinnedFirewall())
		spec, o := pinnedFirewall(), pinsIn(w.Root)
		spec.Maps["rules"].Flags = unix.BPF_F_MMAPABLE
		assert.ErrorIs(t, failure(a.ApplyWith(bare(t, spec), w.points(clsact), o)), ebpf.ErrMapIncompatible)
		assert.True(t, w.guards(t, clsact))
		assert.NoFileExists(t, w.Root+"/rules")

		o.Fresh = []string{"rules"}
		must(a.ApplyWith(bare(t, spec), w.points(clsact), o))(t)
		assert.Zero(t, rule(t, w))
	})

	t.Run("survives a failed activation", func(t *testing.T) {
		w, a := orphanedFirewall(t, pinnedFirewall())
		points := w.points(clsact)
		points[w.point(xdp)] = "absent"
		require.ErrorContains(t, failure(a.ApplyWith(bare(t, pinnedFirewall()), points, pinsIn(w.Root))), `"absent"`)

		must(a.ApplyWith(bare(t, pinnedFirewall()), w.points(clsact), pinsIn(w.Root)))(t)
		assert.EqualValues(t, 1, rule(t, w))
	})

	t.Run("gives way to a map that has the pin", func(t *testing.T) {
		w, a := orphanedFirewall(t, pinnedFirewall())
		m := must(ebpf.NewMap(cell("rules", ebpf.MapKV{Key: uint32(0), Value: uint32(2)})))(t)
		defer m.Close()
		require.NoError(t, m.Pin(w.Root+"/rules"))

		g := must(a.ApplyWith(bare(t, pinnedFirewall()), w.points(clsact), pinsIn(w.Root)))(t)
		assert.EqualValues(t, 2, lookup[uint32](t, g.Collection.Maps["rules"], 0))
	})

	t.Run("is kept if its own pin is lost afterwards", func(t *testing.T) {
		w, a := orphanedFirewall(t, pinnedFirewall())
		must(a.ApplyWith(bare(t, pinnedFirewall()), w.points(clsact), pinsIn(w.Root)))(t)
		require.NoError(t, os.Remove(w.Root+"/rules"))

		must(a.ApplyWith(bare(t, pinnedFirewall()), w.points(clsact), pinsIn(w.Root)))(t)
		assert.EqualValues(t, 1, rule(t, w))
	})
}

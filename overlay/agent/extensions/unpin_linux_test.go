package extensions

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// The agent uses TC filters before Linux 6.6. Unlike links, they outlive their pins.
func TestFiltersAreRemovedWithoutBPF(t *testing.T) {
	ours, theirs := extensiontest.BPFFS(t), extensiontest.BPFFS(t)
	h := rig.NewHost(t)
	apply := func(root string, points attach.Points) {
		spec, err := attach.PassAll(points)
		require.NoError(t, err)
		plan, err := datapath.NewPlan(spec, nil, datapath.Options{})
		require.NoError(t, err)
		a, err := attach.Open(t.Context(), filepath.Join(root, "attachments"), "pod/web/eth0")
		require.NoError(t, err)
		defer a.Close()
		h.In(func() error { _, err := a.Apply(plan, points); return err })
	}
	apply(ours, attach.Points{
		attach.Clsact{Interface: 1, Priority: filterPriority}:               "from_pod",
		attach.Clsact{Interface: 1, Priority: filterPriority, Egress: true}: "to_pod",
	})
	apply(theirs, attach.Points{attach.Clsact{Interface: 1, Priority: filterPriority, Handle: 2}: "from_device"})

	h.In(func() error { return removeWithoutBPF(t.Context(), ours) })

	filters := h.Exec("filter show dev lo ingress\nfilter show dev lo egress\n", "tc", "-batch", "-")
	require.NotContains(t, filters, "_pod")
	require.Contains(t, filters, "from_device")
	_, err := os.Stat(filepath.Join(ours, "attachments"))
	require.ErrorIs(t, err, os.ErrNotExist)
}

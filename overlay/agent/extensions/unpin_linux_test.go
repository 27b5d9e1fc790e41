package extensions

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The agent uses TC filters before Linux 6.6. Unlike links, they outlive their pins.
func TestFiltersAreRemovedWithoutBPF(t *testing.T) {
	testenv.RealRoot(t)
	if !testenv.OwnProcess(t) {
		return
	}
	ours, theirs := extensiontest.BPFFS(t), extensiontest.BPFFS(t)
	apply := func(root string, points attach.Points) {
		spec, err := attach.PassAll(points)
		require.NoError(t, err)
		plan, err := datapath.NewPlan(spec, nil, datapath.Options{})
		require.NoError(t, err)
		a, err := attach.Open(t.Context(), filepath.Join(root, "attachments"), "pod/web/eth0")
		require.NoError(t, err)
		defer a.Close()
		_, err = a.Apply(plan, points)
		require.NoError(t, err)
	}
	apply(ours, attach.Points{
		attach.Clsact{Interface: 1, Priority: filterPriority}:               "from_pod",
		attach.Clsact{Interface: 1, Priority: filterPriority, Egress: true}: "to_pod",
	})
	apply(theirs, attach.Points{attach.Clsact{Interface: 1, Priority: filterPriority, Handle: 2}: "from_device"})

	testenv.DropSysAdmin(t)
	require.NoError(t, removeWithoutBPF(t.Context(), ours))

	show := exec.Command(cnitest.Tool(t, "tc"), "-batch", "-")
	show.Stdin = strings.NewReader("filter show dev lo ingress\nfilter show dev lo egress\n")
	filters, err := show.Output()
	require.NoError(t, err)
	require.NotContains(t, string(filters), "_pod")
	require.Contains(t, string(filters), "from_device")
	_, err = os.Stat(filepath.Join(ours, "attachments"))
	require.ErrorIs(t, err, os.ErrNotExist)
}

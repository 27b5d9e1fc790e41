package agent

import (
	"errors"
	"log/slog"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

func TestABackendWithAnEmptyDescription(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.Run("sysctl net/ipv4/conf/eth0/forwarding=0")
	n.start(t)
	require.Equal(t, 1500, n.await(t, warns(codes.ForwardingOff, "net/ipv4/conf/eth0/forwarding")).MTU)

	n.Run("sysctl net/ipv4/conf/eth0/forwarding=1; ip link set eth0 mtu 1400")
	n.await(t, func(r status.Report) bool { return r.Ready && r.MTU == 1400 && len(r.Warnings) == 0 })

	n.Run("ip addr flush dev eth0")
	r := n.await(t, func(r status.Report) bool { return !r.Ready })
	require.Contains(t, r.Reason, "192.0.2.1")
}

func TestConflictingRoutesOfABackendWithoutFindings(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.Forward()
	n.Bridge("vpn0")
	n.Run("ip route add 10.1.2.0/24 via 192.0.2.2") // as the backend would
	n.start(t)
	require.Empty(t, n.await(t, func(r status.Report) bool { return r.Ready }).Warnings)

	n.Run("ip route add 10.0.0.0/8 dev vpn0 table 52; ip rule add pref 5270 lookup 52")
	n.await(t, warns(codes.PolicyRoute, "10.0.0.0/8"))
	require.Equal(t, []string{codes.PolicyRoute}, n.check(t, "fail", "-host-root", n.dir))

	n.Run("ip rule del pref 5270; ip route add blackhole 10.1.2.0/25")
	n.await(t, func(r status.Report) bool {
		return len(r.Warnings) == 1 && warns(codes.ConflictingRoute, "10.1.2.0/25")(r)
	})
}

func TestAnOpenTunnelNeedsAFlag(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	out, err := n.command(t, "run", "-backend=ipip").CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "-source-filter=false")

	n.start(t, "-backend=ipip", "-source-filter=false", "-mtu=1490")
	require.Contains(t, n.await(t, func(r status.Report) bool { return r.Reason != "" }).Reason, "use 1480 or less")
}

func TestATunnelWithoutPortsIsProtected(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	n := newTestNode(t)
	n.start(t, "-backend=gre")
	require.Equal(t, 1476, n.await(t, func(r status.Report) bool { return r.Ready }).MTU)
	require.Contains(t, n.Run("nft list ruleset"), "check tunnel packets, protocol 47")

	n.Exec("table ip host { chain in { type filter hook input priority 0; ip protocol gre drop; }; }", "nft", "-f", "-")
	n.await(t, func(r status.Report) bool {
		return slices.ContainsFunc(r.Warnings, func(w string) bool { return strings.Contains(w, "accept IP protocol 47") })
	})
}

func TestDataAndProblemsOfABackend(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	stop := n.start(t, "-backend=keyed")
	r := n.await(t, warns(codes.BackendDataUnpublished, "key"))
	assert.Equal(t, 1440, r.MTU)
	assert.Equal(t, []overlay.Problem{{Node: "b", Kind: "no-key", Message: "b lacks a key"}}, r.Problems)

	n.publish(t, map[string]string{"key": "own"})
	n.await(t, func(r status.Report) bool { return r.Ready && len(r.Warnings)+len(r.Problems) == 0 })
	stop()

	n.publish(t, nil)
	n.start(t, "-backend=keyed", "-publish")
	r = n.await(t, func(r status.Report) bool { return r.Features["own"] == "own" && len(r.Warnings) > 0 })
	assert.Equal(t, reconcile.Findings{{Code: codes.Feature, Subject: "own", Message: "a hook may call the node"}},
		r.Of(reconcile.Warning))
}

func TestATunnelThatNeedsNoRepairIsAdvertised(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.start(t, "-backend=flapping", "-publish")
	for _, key := range []string{"one", "two", "three", "four"} {
		n.publish(t, map[string]string{"key": key})
		n.await(t, func(r status.Report) bool { return r.Features["own"] == key })
		time.Sleep(50 * time.Millisecond) // the agent observes the file that it has written, which would hide the fault
	}
}

func TestPodsOfAPluginWithoutMarks(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	template := n.dir + "/template"
	require.NoError(t, os.WriteFile(template, []byte(`{"cniVersion": "1.0.0", "name": "test", "plugins": [
		{"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.1.1.0/24"}}]}`), 0o600))
	assert.Contains(t, n.check(t, "note", "-conflist-template", template), codes.UnmarkedLinks)

	stop := n.start(t, "-conflist-template", template)
	n.Run("ip link add pod0 up type veth peer name pod1; ip route add 10.1.1.2 dev pod0")
	n.Run("ip link add pod2 up type veth peer name pod3") // the agent looks after a link's event, but not after a route's
	n.await(t, warns(codes.UnmarkedLinks, "ptp"))
	stop()

	out, err := n.command(t, "uninstall", "-bin-dir=").CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "attached, such as pod0")
}

func TestReadyForPods(t *testing.T) {
	n := newTestNode(t)
	ready := func(device string, reports ...status.Facts) error {
		a := &agent{description: overlay.Description{Device: device}, reporter: &status.Reporter{
			Log: slog.New(slog.DiscardHandler), Share: func(_, _ *status.Report) {},
		}}
		for _, f := range reports {
			f.Topology.Self = &overlay.Peer{}
			a.reporter.Update(f)
		}
		return n.Do(func() error { return a.readyForPods(t.Context()) })
	}

	noPlugins := reconcile.Findings{{Message: "no plugins"}}
	require.EqualError(t, ready("eth0"), "it has just started")
	require.NoError(t, ready("eth0", status.Facts{}))
	require.Equal(t, errors.New("no plugins"), ready("eth0", status.Facts{NotReady: noPlugins}))
	require.Equal(t, cni.CodeLimitedConnectivity, cni.AsError(ready("absent", status.Facts{NotReady: noPlugins})).Code)
}

func TestABridgeOfAnotherNetworkStays(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.IP("link add cni0 up type bridge", "link set cni0 alias "+bridge.Mark, "addr add 10.9.0.1/24 dev cni0",
		"link add veth0 mtu 1300 master cni0 type veth peer name other")
	show := func() string {
		return strings.Join(regexp.MustCompile(`mtu \d+|inet \S+`).FindAllString(n.Run("ip -4 addr show cni0"), -1), " ")
	}

	stop := n.start(t, "-backend=keyed", "-publish")
	n.await(t, func(r status.Report) bool { return r.Ready && r.Targets["MTU of pods"].Converged })
	stop()

	out, err := n.command(t, "uninstall", "-bin-dir=").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Equal(t, "mtu 1300 inet 10.9.0.1/24", show())
}

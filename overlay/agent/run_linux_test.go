package agent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"log/slog"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
)

const patience, step = time.Minute, 10 * time.Millisecond

// TestMain runs the agent of testConfig if the first argument is "agent", because an agent works in the namespace
// of its process.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "agent" {
		os.Args = os.Args[1:]
		Main(testConfig())
	}
	os.Exit(m.Run())
}

// plain is a backend without a description, and without state.
type plain struct{ overhead int }

func (plain) Name() string                       { return "plain" }
func (p plain) Overhead() int                    { return p.overhead }
func (plain) Targets() []reconcile.Target        { return nil }
func (plain) SetTopology(overlay.Topology) error { return nil }
func (plain) Cleanup(context.Context) error      { return nil }
func (plain) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

// keyed is a backend with a UDP tunnel that needs a key of each peer.
type keyed struct {
	plain
	problems atomic.Pointer[[]overlay.Problem]
}

func (k *keyed) SetTopology(t overlay.Topology) error {
	var found []overlay.Problem
	for _, p := range t.Peers {
		if p.Data["key"] == "" {
			found = append(found, overlay.Problem{Node: p.Name, Kind: "no-key", Message: p.Name + " lacks a key"})
		}
	}
	k.problems.Store(&found)
	return nil
}

func (k *keyed) Describe() overlay.Description {
	return overlay.Description{
		Packets:  overlay.Packets{Port: 51820},
		Warnings: func() []string { return nil },
		Problems: func() []overlay.Problem { return *cmp.Or(k.problems.Load(), new([]overlay.Problem)) },
		Advertise: func() (overlay.Parameters, map[string]string) {
			return overlay.Parameters{}, map[string]string{"key": "own"}
		},
	}
}

// testConfig has the flags -backend, and -publish for a feature that shows the advertisement in its details.
func testConfig() Config {
	var kind string
	var publish bool
	return Config{Network: "test", Conflist: Conflist{Plugin: "ptp"}, Features: []Feature{{
		Name: "own",
		Flags: func(f *flag.FlagSet) {
			f.StringVar(&kind, "backend", "plain", "")
			f.BoolVar(&publish, "publish", false, "")
		},
		Configure: func(c *Config) error {
			c.Backend = map[string]overlay.Backend{
				"": plain{}, "plain": plain{}, "ipip": plain{20}, "keyed": &keyed{plain: plain{60}},
			}[kind]
			return nil
		},
		Start: func(n *Node) (Hooks, error) {
			if !publish {
				return Hooks{}, nil
			}
			var last Advertisement
			return Hooks{
				Advertise: func(ad Advertisement) { last = ad },
				Problems:  func() []overlay.Problem { return n.Topology().Problems },
				Details:   func() any { return last.Data["key"] },
				OnStatus:  func(Status, *Status) { n.Warn("hook", errors.New("a hook may call the node")) },
			}, nil
		},
	}}}
}

// testNode is the node "a" at 192.0.2.1, on a link with the MTU 1500.
type testNode struct {
	*cnitest.Namespace
	dir string
}

func newNamespace(t *testing.T) *cnitest.Namespace {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}

func newTestNode(t *testing.T) testNode {
	cnitest.Need(t, "veth", "bridge")
	dir, err := os.MkdirTemp("/run", "cnikit-agent-test-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	n := testNode{newNamespace(t), dir}
	underlay, err := cnitest.NewUnderlay(newNamespace(t), 1500)
	require.NoError(t, err)
	require.NoError(t, underlay.Join(t.Context(), n.Namespace, "eth0", netip.MustParsePrefix("192.0.2.1/24")))
	n.publish(t, nil)
	return n
}

// publish writes two nodes with the same data.
func (n testNode) publish(t *testing.T, data map[string]string) {
	require.NoError(t, file.Write(n.dir+"/nodes", []overlay.Node{
		{Name: "a", UID: "a", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}, Data: data},
		{Name: "b", UID: "b", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}, Data: data},
	}))
}

func (n testNode) command(t *testing.T, name string, flags ...string) *cnitest.Cmd {
	self, err := os.Executable()
	require.NoError(t, err)
	args := []string{"agent", name, "-conf-dir", n.dir + "/conf", "-data-dir", n.dir, "-status-file", n.dir + "/status"}
	if name != "uninstall" {
		args = append(args, "-node=a", "-topology", n.dir+"/nodes", "-resync=-1s")
	}
	return n.Command(t.Context(), self, append(args, flags...)...)
}

func (n testNode) start(t *testing.T, flags ...string) (stop func()) {
	cmd := n.command(t, "run", flags...)
	cmd.Stderr = t.Output()
	require.NoError(t, cmd.Start())
	stop = sync.OnceFunc(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()
	})
	t.Cleanup(stop)
	return stop
}

func (n testNode) do(t *testing.T, commands ...string) {
	for _, command := range commands {
		words := strings.Fields(command)
		out, err := n.Command(t.Context(), cnitest.Tool(t, words[0]), words[1:]...).CombinedOutput()
		require.NoError(t, err, "%s: %s", command, out)
	}
}

// await waits until the status file satisfies a condition.
func (n testNode) await(t *testing.T, wanted func(status.Report) bool) (r status.Report) {
	t.Helper()
	require.Eventually(t, func() bool {
		var err error
		r, err = status.Read(n.dir + "/status")
		return err == nil && wanted(r)
	}, patience, step, "%+v", &r)
	return r
}

func warns(of string) func(status.Report) bool {
	return func(r status.Report) bool { return r.Ready && strings.Contains(strings.Join(r.Warnings, "\n"), of) }
}

func TestABackendWithoutADescription(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.do(t, "sysctl -w net.ipv4.conf.eth0.forwarding=0")
	n.start(t)
	require.Equal(t, 1500, n.await(t, warns("sysctl -w net/ipv4/conf/eth0/forwarding=1")).MTU)

	n.do(t, "sysctl -w net/ipv4/conf/eth0/forwarding=1", "ip link set eth0 mtu 1400")
	n.await(t, func(r status.Report) bool { return r.Ready && r.MTU == 1400 && len(r.Warnings) == 0 })

	n.do(t, "ip addr flush dev eth0")
	r := n.await(t, func(r status.Report) bool { return !r.Ready })
	require.Contains(t, r.Reason, "192.0.2.1")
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

func TestDataAndProblemsOfABackend(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	stop := n.start(t, "-backend=keyed")
	r := n.await(t, warns(`the value key="own"`))
	assert.Equal(t, 1440, r.MTU)
	assert.Equal(t, []overlay.Problem{{Node: "b", Kind: "no-key", Message: "b lacks a key"}}, r.Problems)

	n.publish(t, map[string]string{"key": "own"})
	n.await(t, func(r status.Report) bool { return r.Ready && len(r.Warnings)+len(r.Problems) == 0 })
	stop()

	n.publish(t, nil)
	n.start(t, "-backend=keyed", "-publish")
	r = n.await(t, func(r status.Report) bool { return r.Features["own"] == "own" && len(r.Warnings) > 0 })
	assert.Equal(t, []string{"a hook may call the node"}, r.Warnings)
}

func TestPodsOfAPluginWithoutMarks(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	template := n.dir + "/template"
	require.NoError(t, os.WriteFile(template, []byte(`{"cniVersion": "1.0.0", "name": "test", "plugins": [
		{"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.1.1.0/24"}}]}`), 0o600))
	out, _ := n.command(t, "check", "-conflist-template", template).CombinedOutput()
	assert.Contains(t, string(out), "unless ptp marks the links of its pods")

	stop := n.start(t, "-conflist-template", template)
	n.do(t, "ip link add pod0 up type veth peer name pod1", "ip route add 10.1.1.2 dev pod0")
	n.await(t, warns("the plugin ptp does not mark the links of its pods"))
	stop()
	out, err := n.command(t, "uninstall", "-bin-dir=").CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "are attached, such as pod0")
}

func TestReadyForPods(t *testing.T) {
	n := newTestNode(t)
	ready := func(device string, reports ...status.Facts) error {
		a := &agent{facts: overlay.Description{Device: device}, reporter: &status.Reporter{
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

func TestTheWaitForLatePodsEndsWithItsContext(t *testing.T) {
	n := newTestNode(t)
	synctest.Test(t, func(t *testing.T) {
		const after = lateADD/2 + pollInterval/2
		ctx, cancel := context.WithTimeout(t.Context(), after)
		defer cancel()
		began := time.Now()
		err := n.Do(func() error { return removal{options: &options{}}.awaitPods(ctx) })
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, after, time.Since(began))
	})
}

func TestABridgeOfAnotherNetworkStays(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	n.do(t, "ip link add cni0 up type bridge", "ip link set cni0 alias "+bridge.Mark, "ip addr add 10.9.0.1/24 dev cni0",
		"ip link add veth0 mtu 1300 master cni0 type veth peer name other")
	show := func() string {
		out, err := n.Command(t.Context(), cnitest.Tool(t, "ip"), "-4", "addr", "show", "cni0").Output()
		require.NoError(t, err)
		return strings.Join(regexp.MustCompile(`mtu \d+|inet \S+`).FindAllString(string(out), -1), " ")
	}
	stop := n.start(t, "-backend=keyed", "-publish")
	n.await(t, func(r status.Report) bool { return r.Ready && r.Targets["MTU of pods"].Converged })
	stop()
	out, err := n.command(t, "uninstall", "-bin-dir=").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Equal(t, "mtu 1300 inet 10.9.0.1/24", show())
}

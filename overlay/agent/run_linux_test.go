package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// TestMain runs the agent of testConfig if the first argument is "agent", because an agent works in the namespace
// of its process. Under another name, the test is the program of runProgram.
func TestMain(m *testing.M) {
	// In a guest, or in namespaces of its own, the test binary has another name, but always a flag of the tests.
	testFlag := len(os.Args) > 1 && strings.HasPrefix(os.Args[1], "-test.")
	if !testFlag && !strings.Contains(filepath.Base(os.Args[0]), ".test") {
		runProgram()
	}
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

// portless is a backend with a GRE tunnel.
type portless struct{ plain }

func (portless) Describe() overlay.Description {
	return overlay.Description{Packets: overlay.Packets{Protocol: 47}}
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
		Findings: func() reconcile.Findings { return nil },
		Problems: func() []overlay.Problem { return *cmp.Or(k.problems.Load(), new([]overlay.Problem)) },
		Advertise: func() (overlay.Parameters, map[string]string) {
			return overlay.Parameters{}, map[string]string{"key": "own"}
		},
	}
}

// flapping is a backend whose desired tunnel changes and changes back with each topology, so that it converges without
// a call of its store. It advertises the data of the own node.
type flapping struct {
	plain
	device *reconcile.Table[string, int]
	data   atomic.Value
}

func newFlapping() *flapping {
	store := reconciletest.NewFake(map[string]int{})
	return &flapping{device: reconcile.NewTable("device", store, reconcile.TableOptions[string, int]{})}
}

func (f *flapping) Targets() []reconcile.Target { return []reconcile.Target{f.device} }

func (f *flapping) SetTopology(t overlay.Topology) error {
	if t.Self != nil {
		f.data.Store(t.Self.Data)
		f.device.Set("port", 2)
		f.device.Replace(map[string]int{"port": 1})
	}
	return nil
}

func (f *flapping) Describe() overlay.Description {
	advertise := func() (overlay.Parameters, map[string]string) {
		data, _ := f.data.Load().(map[string]string)
		return overlay.Parameters{}, data
	}
	return overlay.Description{Essential: f.Targets(), Advertise: advertise}
}

// testConfig has the flags -backend, and -publish for a feature that shows the advertisement in its details.
func testConfig() Config {
	var kind string
	var publish bool
	return Config{Network: "test", Conflist: Conflist{Plugin: "ptp"}, Features: []Feature{scripted(), {
		Name: "own",
		Flags: func(f *flag.FlagSet) {
			f.StringVar(&kind, "backend", "plain", "")
			f.BoolVar(&publish, "publish", false, "")
		},
		Configure: func(c *Config) error {
			c.Backend = map[string]overlay.Backend{
				"": plain{}, "plain": plain{}, "ipip": plain{20}, "keyed": &keyed{plain: plain{60}}, "flapping": newFlapping(),
				"gre": portless{plain{24}}, "complaining": complaining{},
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
	*rig.Host
	machine  *rig.Node
	dir      string
	topology string // outside dir, where a change would make the agent observe its status file
	program  string // empty: the agent of testConfig
}

func newTestNode(t *testing.T) testNode {
	cnitest.Need(t, "veth", "bridge")
	dir, err := os.MkdirTemp("/run", "cnikit-agent-test-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	n := testNode{Host: rig.NewHost(t), dir: dir, topology: t.TempDir() + "/nodes"}
	n.machine = &rig.Node{NS: n.Namespace, Do: n.Namespace.Do}
	underlay, _ := rig.NewUnderlay(t, 1500)
	n.Join(underlay, "192.0.2.1/24")
	n.publish(t, nil)
	return n
}

// publish writes two nodes with the same data.
func (n testNode) publish(t *testing.T, data map[string]string) {
	require.NoError(t, file.Write(n.topology, []overlay.Node{
		{Name: "a", UID: "a", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}, Data: data},
		{Name: "b", UID: "b", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}, Data: data},
	}))
}

func (n testNode) command(t *testing.T, name string, flags ...string) *cnitest.Cmd {
	self, err := os.Executable()
	require.NoError(t, err)
	args := []string{"agent", name, "-conf-dir", n.dir + "/conf", "-data-dir", n.dir, "-status-file", n.dir + "/status"}
	if name != "uninstall" {
		args = append(args, "-node=a", "-topology", n.topology, "-resync=-1s")
	}
	if n.program != "" {
		self, args = n.program, args[1:]
	}
	return n.Command(t.Context(), self, append(args, flags...)...)
}

func (n testNode) start(t *testing.T, flags ...string) (stop func()) {
	cmd := n.command(t, "run", flags...)
	cmd.Stderr = t.Output()
	agent := n.machine.Launch(t, cmd)
	return func() { agent.Stop(t) }
}

// await waits until the status file satisfies a condition.
func (n testNode) await(t *testing.T, wanted func(status.Report) bool) (r status.Report) {
	t.Helper()
	require.Eventually(t, func() bool {
		var err error
		r, err = status.Read(n.dir + "/status")
		return err == nil && wanted(r)
	}, rig.Patience, 10*time.Millisecond, "%+v", &r)
	return r
}

// warns returns the condition that the node is ready, and has a warning with a code and a subject.
func warns(code, subject string) func(status.Report) bool {
	wanted := func(f reconcile.Finding) bool { return f.Code == code && f.Subject == subject }
	return func(r status.Report) bool { return r.Ready && slices.ContainsFunc(r.Of(reconcile.Warning), wanted) }
}

// check returns the codes of the results of a level.
func (n testNode) check(t *testing.T, level string, flags ...string) (codes []string) {
	out, _ := n.command(t, "check", append(flags, "-json")...).Output() // faults are an exit code
	var report doctor.Report
	require.NoError(t, json.Unmarshal(out, &report), "%s", out)
	for _, r := range report.Results {
		if string(r.Verdict) == level {
			codes = append(codes, r.Code)
		}
	}
	return codes
}

func TestABackendWithoutADescription(t *testing.T) {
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

func TestConflictingRoutesOfABackendWithoutWarnings(t *testing.T) {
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
	require.Contains(t, string(out), "are attached, such as pod0")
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

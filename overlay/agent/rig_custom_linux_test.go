package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// This rig is for tests that need their own backend or feature. The test binary itself runs as their agent.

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
	os.Exit(testenv.RunAndReportRaces(m))
}

// plain is a backend with an empty description, and without state.
type plain struct{ overhead int }

func (plain) Name() string                       { return "plain" }
func (plain) Describe() overlay.Description      { return overlay.Description{} }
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
	dir := testenv.RunDir(t)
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

// execute runs a command in this process.
func execute(t *testing.T, c Config, args ...string) (code int, output string) {
	var out strings.Builder
	code = Execute(t.Context(), c, args, &out, &out)
	return code, out.String()
}

// imageWith returns a directory with plugins that answer only VERSION.
func imageWith(t *testing.T, names ...string) string {
	dir := t.TempDir()
	for _, name := range names {
		script := "#!/bin/sh\necho '{\"supportedVersions\": [\"1.0.0\"]}'\n"
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(script), 0o755))
	}
	return dir
}

func templateOf(plugin string) string {
	return `{"cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": {{json .Name}},
		"plugins": [` + plugin + `]}`
}

package segments

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// These variables make the test's executable an agent.
const fileVariable, primaryVariable = "SEGMENTS_TEST_FILE", "SEGMENTS_TEST_PRIMARY"

func TestMain(m *testing.M) {
	if file := os.Getenv(fileVariable); file != "" {
		agent.Main(program(file, os.Getenv(primaryVariable) != ""))
	}
	os.Exit(m.Run())
}

// program returns an agent that reads its segments from a file. A primary one also has the VXLAN backend.
func program(file string, primary bool) agent.Config {
	set := New(Options{})
	load := func() error {
		var all declared
		content, err := os.ReadFile(file)
		if err == nil {
			err = json.Unmarshal(content, &all)
		}
		if err == nil {
			set.Replace(all)
		}
		return err
	}
	source := agent.Feature{Name: "source", Start: func(*agent.Node) (agent.Hooks, error) {
		start := func(context.Context) error { return load() }
		return agent.Hooks{Run: start, Plan: start, Files: map[string]func(){file: func() { _ = load() }}}, nil
	}}

	c := agent.Config{Program: network, Network: network, Secondary: !primary}
	c.Features = []agent.Feature{source, set.Feature()}
	if primary {
		c.Backend, _ = vxlan.New(vxlan.Config{}) // The defaults are valid.
	}
	return c
}

// A process is the agent of a node as a program of its own.
type process struct {
	*node
	files   *rig.Node
	run     string
	primary bool
}

func newProcess(n *node, primary bool) *process {
	p := &process{node: n, run: testenv.RunDir(n.T), primary: primary}
	p.files = &rig.Node{NS: n.Namespace, Dir: testenv.RealTempDir(n.T), Do: n.Do}
	p.files.LogFile = p.path("log/agent.log")
	n.T.Cleanup(func() {
		if log, _ := os.ReadFile(p.files.LogFile); n.T.Failed() {
			n.T.Logf("log of %s:\n%s", n.self.Name, log)
		}
	})

	p.writeTopology(n.peers...)
	return p
}

func (p *process) writeTopology(peers ...overlay.Peer) {
	var nodes []map[string]any
	for _, peer := range append([]overlay.Peer{p.self}, peers...) {
		nodes = append(nodes, map[string]any{
			"name": peer.Name, "uid": peer.Name, "addresses": []any{peer.Underlay},
			"podCIDRs": []string{fmt.Sprintf("10.1.%d.0/24", peer.Underlay.As4()[3])},
		})
	}
	p.write("topology.json", map[string]any{"version": 1, "nodes": nodes})
}

func (p *process) path(name string) string { return filepath.Join(p.files.Dir, name) }

func (p *process) write(name string, value any) {
	content, err := json.Marshal(value)
	rig.Must(p.T, err, os.WriteFile(p.path("new"), content, 0o600), os.Rename(p.path("new"), p.path(name)))
}

// prepare returns a command with the flags that keep it in the test's directories.
func (p *process) prepare(name string, flags ...string) *cnitest.Cmd {
	flags = append(flags, "-status-file", filepath.Join(p.run, "status.json"))
	if name != "status" {
		flags = append(flags, "-data-dir", p.path("data"))
	}
	if name == "uninstall" {
		flags = append(flags, "-bin-dir", p.path("bin"))
	}
	if name != "status" && name != "uninstall" {
		flags = append(flags, "-node", p.self.Name, "-topology", p.path("topology.json"), "-resync=-1s")
		flags = append(flags, "-hold-deletes=100ms")
	}
	if name != "status" && p.primary {
		flags = append(flags, "-conf-dir", p.path("conf"))
	}

	executable, err := os.Executable()
	require.NoError(p.T, err)
	cmd := p.files.Logged(p.T, executable, append([]string{name}, flags...)...)
	cmd.Env = append(os.Environ(), fileVariable+"="+p.path("segments.json"))
	if p.primary {
		cmd.Env = append(cmd.Env, primaryVariable+"=1")
	}
	return cmd
}

func (p *process) launch() *rig.Process { return p.files.Launch(p.T, p.prepare("run")) }

// command requires an exit code, and returns the output.
func (p *process) command(want int, name string, flags ...string) string {
	p.T.Helper()
	cmd := p.prepare(name, flags...)
	cmd.Stdout, cmd.Stderr = nil, nil
	out, err := cmd.CombinedOutput()
	if !errors.As(err, new(*exec.ExitError)) {
		require.NoError(p.T, err)
	}
	require.Equal(p.T, want, cmd.ProcessState.ExitCode(), "%s", out)
	return string(out)
}

func (p *process) awaitReport(holds func(status.Report) bool) (r status.Report) {
	p.T.Helper()
	rig.Retry(p.T, "the agent has the expected status", func() (err error) {
		if r, err = status.Read(filepath.Join(p.run, "status.json")); err == nil && !holds(r) {
			err = fmt.Errorf("it is %+v", r)
		}
		return err
	})
	return r
}

func hasSegments(r status.Report) bool {
	return r.Targets["segments"].Converged && len(r.Blockers) == 0
}

func TestASecondaryAgentFromPlanToUninstall(t *testing.T) {
	t.Parallel()
	nodes := newSite(t, 2, "192.0.2.").nodes
	a, b := newProcess(nodes[0], false), newProcess(nodes[1], false)
	for _, p := range []*process{a, b} {
		p.write("segments.json", declared{"shop/blue": {VNI: 100}, "zero": {}})
	}
	state := func() string { return a.IP("link") + a.Run("nft list ruleset") }
	before := state()

	assert.Contains(t, a.command(2, "plan"), `segment "shop/blue" with VNI 100 to 1 nodes`)
	checked := a.command(0, "check")
	assert.Contains(t, checked, codes.SegmentInvalid)
	assert.Contains(t, checked, "this host has what the feature segments needs")
	require.Equal(t, before, state())

	running := a.launch()
	b.launch()
	b.awaitReport(hasSegments)
	r := a.awaitReport(func(r status.Report) bool { return hasSegments(r) && len(r.Advisories) > 0 })
	assert.True(t, r.Ready, "a tenant's bad segment must not make the node unready")
	assert.Empty(t, r.Of(reconcile.Warning))
	assert.Equal(t, []string{codes.SegmentInvalid}, codesOf(r.Of(reconcile.Advisory)))

	client := a.pod("shop/blue", 1)
	b.pod("shop/blue", 2)
	client.Reach(podIPv4(2), podIPv6(2))
	out := strings.Join(strings.Fields(a.command(0, "status")), " ")
	assert.Contains(t, out, "shop/blue 100 "+names.Bridge("shop/blue")+" 1 1 up")
	assert.Contains(t, out, "zero 0 - 0 0 refused "+codes.SegmentInvalid)
	assert.Contains(t, a.command(0, "plan"), "nothing to do")
	assert.Contains(t, a.command(2, "plan", "-mtu=1400"), "MTU 1450 instead of 1400")

	running.Kill(t)
	client.Reach(podIPv4(2))
	assert.Contains(t, a.command(1, "uninstall"), "nothing is removed")
	client.Reach(podIPv4(2))

	a.IP("link del " + portOf("shop/blue", 1))
	assert.Contains(t, a.command(0, "uninstall"), "removed interface "+names.Bridge("shop/blue"))
	assert.Equal(t, before, state())

	a.In(func() error {
		socket, err := net.ListenUDP("udp4", &net.UDPAddr{Port: defaultPort})
		t.Cleanup(func() { _ = socket.Close() })
		return err
	})
	assert.Contains(t, a.command(2, "check"), codes.PortTaken)
}

func TestARunningAgentFollowsANodeThatJoinsAndLeaves(t *testing.T) {
	t.Parallel()
	nodes := newSite(t, 2, "192.0.2.").nodes
	a, b := newProcess(nodes[0], false), newProcess(nodes[1], false)
	a.writeTopology()
	for _, p := range []*process{a, b} {
		p.write("segments.json", declared{"blue": {VNI: 100}})
		p.launch()
		p.awaitReport(hasSegments)
	}
	client := a.pod("blue", 1)
	b.pod("blue", 2)

	// The rules must admit the node, and the flood list must have it.
	a.writeTopology(b.self)
	client.Reach(podIPv4(2))

	a.writeTopology()
	a.await("the node is forgotten", func() bool {
		state := a.Run("nft list set ip cnikit_segments_"+network+" peers") + a.Run("bridge fdb show")
		return !strings.Contains(state, b.self.Underlay.String())
	})
}

func TestCheckNamesAFeatureThatCannotReadItsSource(t *testing.T) {
	t.Parallel()
	a := newProcess(newSite(t, 1, "192.0.2.").nodes[0], false) // The file of the segments is missing.

	checked := a.command(2, "check")
	assert.Regexp(t, `(?m)^ok +nodes .*\nFAIL +features +source: open`, checked)
	assert.Contains(t, a.command(1, "plan"), "cannot preview the changes to source: open")
}

func TestSegmentsBesideTheVXLANBackend(t *testing.T) {
	t.Parallel()
	nodes := newSite(t, 2, "192.0.2.").nodes
	a, b := newProcess(nodes[0], true), newProcess(nodes[1], true)
	for _, p := range []*process{a, b} {
		p.write("segments.json", declared{"blue": {VNI: 5000}}) // The backend has this VNI on its own port.
		p.launch()
	}
	for _, p := range []*process{a, b} {
		p.awaitReport(func(r status.Report) bool { return r.Targets["segments"].Converged })
	}

	client := a.pod("blue", 1)
	b.pod("blue", 2)
	client.Reach(podIPv4(2), podIPv6(2))
	a.Reach(netip.MustParseAddr("10.1.2.0"))

	a.write("segments.json", declared{})
	a.await("the segment is gone", func() bool { return a.bridge("blue").Index == 0 })
	a.Reach(netip.MustParseAddr("10.1.2.0"))
	assert.Contains(t, a.command(1, "plan", "-segment-port=4789"), "is the port of the backend vxlan")
}

// described is a backend with another description.
type described struct {
	overlay.Backend
	description overlay.Description
}

func (d described) Name() string                  { return "mine" }
func (d described) Describe() overlay.Description { return d.description }

func TestAnUnsafeConfigurationIsRefused(t *testing.T) {
	validate := func(port int, d overlay.Description) error {
		return New(Options{Port: port}).validate(agent.Config{Backend: described{description: d}})
	}
	require.NoError(t, validate(0, overlay.Description{}))
	require.ErrorContains(t, validate(0, overlay.Description{Encrypted: true}), "unencrypted")
	require.ErrorContains(t, validate(0, overlay.Description{SecondPort: defaultPort}), "a port of their own")
	require.ErrorContains(t, validate(65536, overlay.Description{}), "-segment-port")
}

func TestTheMetricsCountSegmentsAndTheFindingsAreLimited(t *testing.T) {
	t.Parallel()
	all := declared{"up": {VNI: 1}, "away": {VNI: 2, Nodes: []string{}}}
	for i := range 30 {
		all[fmt.Sprint("invalid", i)] = Segment{}
	}
	a := startSite(t, 1, all)[0]

	var samples []string
	for _, m := range a.set.metrics(a.rules) {
		m.Read(func(value float64, labels ...string) { samples = append(samples, fmt.Sprint(labels, " ", value)) })
	}
	slices.Sort(samples)
	assert.Equal(t, []string{
		"[closed] 0", "[elsewhere] 1", "[not-from-node] 0", "[pending] 0", "[refused] 30", "[up] 1",
	}, samples)
	assert.Len(t, a.set.findings(), maxFindings)
}

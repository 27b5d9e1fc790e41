package agent_test

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// A secondary is the agent of testdata/tenants. It shares a host's namespace and directories, and has its own status
// file and log, so the host's methods for these apply to it.
type secondary struct {
	*host
	program string
}

func secondaryOn(t *testing.T, h *host) *secondary {
	node := *h.node
	node.LogFile = filepath.Join(t.TempDir(), "tenants.log")
	s := &secondary{
		host:    &host{node: &node, ns: h.ns, dir: h.dir, run: testenv.RunDir(t)},
		program: testenv.Build(t, "github.com/cnikit/cnikit/overlay/agent/testdata/tenants"),
	}
	s.flags = []string{"-status-file", s.statusFile(), "-data-dir", h.path("leases"), "-bin-dir", h.path("bin")}

	t.Cleanup(func() {
		if t.Failed() {
			t.Log("log of the secondary agent:\n", s.log())
		}
	})
	return s
}

func (s *secondary) start(t *testing.T, flags ...string) {
	if !slices.Contains(flags, "-source=kube") {
		flags = append(flags, "-topology", s.path("topology.json"))
	}
	s.launch(t, s.node.Logged(t, s.program, slices.Concat([]string{"run", "-node=a", "-resync=-1s"}, s.flags, flags)...))
}

// startHealthy also waits until the commands can reach the agent.
func (s *secondary) startHealthy(t *testing.T, flags ...string) {
	t.Helper()
	s.start(t, flags...)
	s.awaitStatus(t, isHealthy)
	s.awaitSocket(t)
}

// command runs a command, and requires an exit code.
func (s *secondary) command(t *testing.T, want int, name string, flags ...string) string {
	t.Helper()
	own := s.flags[:2]
	if name == "uninstall" {
		own = s.flags
	}
	out, code := s.capture(t, s.program, slices.Concat([]string{name}, own, flags)...)
	require.Equal(t, want, code, out)
	return out
}

// bridge asks the agent as a plugin would.
func (s *secondary) bridge(t *testing.T) string {
	t.Helper()
	client := remote.Client{Socket: names.AgentSocket(s.path("leases"), "tenants"), Wait: patience}
	name, err := remote.Query[string, string]("bridge").Ask(t.Context(), client, cni.CommandAdd, "blue")
	require.NoError(t, err)
	return name
}

// attach gives a pod a second interface in a network, as Multus does. It returns the function that deletes it.
func (s *secondary) attach(t *testing.T, p *pod, network string) (detach func()) {
	list, err := libcni.ConfListFromBytes(fmt.Appendf(nil, `{"cniVersion": "1.0.0", "name": %q,
		"plugins": [{"type": "tenants", "segment": true, "bridge": %q}]}`, network, s.bridge(t)))
	require.NoError(t, err)

	runtime := libcni.NewCNIConfigWithCacheDir([]string{s.path("bin")}, s.path("libcni"), nil)
	at := &libcni.RuntimeConf{ContainerID: p.name, NetNS: p.ns.Path(), IfName: "net1"}
	require.NoError(t, s.ns.Do(func() error {
		_, err := runtime.AddNetworkList(t.Context(), list, at)
		return err
	}))
	return func() {
		require.NoError(t, s.ns.Do(func() error { return runtime.DelNetworkList(t.Context(), list, at) }))
	}
}

// everything returns the host's links, routes, rules, sysctls and files.
func (s *secondary) everything(t *testing.T) cnitest.State {
	state, err := s.ns.State(s.path("net.d"), s.path("bin"), s.path("leases"), filepath.Dir(s.statusFile()))
	require.NoError(t, err)
	state = slices.DeleteFunc(state, func(line string) bool {
		return strings.Contains(line, " fe80:") || strings.Contains(line, " ff00:") // The kernel adds them with a delay.
	})

	sysctls, _ := s.capture(t, cnitest.Tool(t, "sysctl"), "-a", "-r", `^net\.(bridge|ipv[46]\.(conf|ip_forward))`)
	require.Contains(t, sysctls, "ip_forward")
	return slices.Concat(state, strings.Split(sysctls, "\n"))
}

// requireCleanCheck allows only the notes about what the test's host lacks, and about the secondary's own tunnel.
func (s *secondary) requireCleanCheck(t *testing.T) {
	t.Helper()
	for line := range strings.Lines(s.command(t, exitOK, "check", "-host-root", s.dir)) {
		if strings.HasPrefix(line, "note") {
			assert.Regexp(t, codes.CheckSkipped+"|"+codes.TunnelTracked, line)
		}
	}
}

// visit runs a secondary agent with a pod, calls during, and uninstalls it. It requires that nothing is left.
func (s *secondary) visit(t *testing.T, p *pod, during func()) {
	require.NoError(t, os.MkdirAll(filepath.Dir(s.statusFile()), 0o755))
	before := s.everything(t)

	s.startHealthy(t)
	detach := s.attach(t, p, "shop.100")
	assert.Subset(t, s.everything(t), before, "it only adds")
	s.requireCleanCheck(t)
	assert.Equal(t, "nothing to do\n", s.command(t, exitOK, "plan"))
	assert.Contains(t, s.command(t, exitOK, "status"), "node a: ready\n")
	s.command(t, exitOK, "ready")
	during()
	assert.NotContains(t, s.log(), "WARN")

	assert.Contains(t, s.command(t, exitFailed, "uninstall"), "stop it first")
	s.stop(t)
	attached := s.everything(t)
	assert.Contains(t, s.command(t, exitFailed, "uninstall"), "1 pod interfaces")
	require.Equal(t, attached, s.everything(t))

	detach()
	assert.Contains(t, s.command(t, exitOK, "uninstall"), "removed plugin "+s.path("bin", "tenants"))
	require.Equal(t, before, s.everything(t))
	assert.Empty(t, s.command(t, exitOK, "uninstall"))
}

func TestASecondaryAgentLeavesOurPodNetworkAlone(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.start(t, h.pluginFlags(t, "-result-cache", h.path("libcni"))...)
	h.awaitStatus(t, isHealthy)
	h.awaitSocket(t)
	web := h.addLibcniPod(t, "cnikit", "web")
	awaitText(t, 10*step, func() string {
		out, _ := h.capture(t, agentProgram(t), "plan", "-status-file", h.statusFile())
		return out
	}, func(out string) bool { return out == "nothing to do\n" })

	s := secondaryOn(t, h)
	s.visit(t, web, func() {
		h.awaitPage(t, strictProbe, "200")
		require.NoError(t, dial(h.ns, "127.0.0.1:9656", patience))

		// The pod network has nothing to say about the secondary one.
		assert.Equal(t, "nothing to do\n", h.runCommand(t, exitOK, "plan"))
		assert.Equal(t, "nothing to do\n", h.runCommand(t, exitOK, "gc", "-gc-grace=0s"))
		out, _ := h.capture(t, agentProgram(t), "check", "-status-file", h.statusFile())
		assert.NotRegexp(t, "tenants|shop|"+s.bridge(t), out)
		h.awaitNoFindings(t)
	})
	h.awaitStatus(t, isHealthy)
}

func TestASecondaryAgentLeavesFlannelAlone(t *testing.T) {
	t.Parallel()
	c := &flannelCluster{cluster: newCluster(t, 1), backend: flannelVXLAN}
	h := c.hosts[0]
	require.NoError(t, os.Remove(h.path("bin")))
	c.startFlannel(t, 0)
	h.put(t, "leases/cbr0/10.244.1.2", "web")
	h.runScript(t, `
		ip link add cni0 up type bridge
		ip addr add 10.244.1.1/24 dev cni0
		ip link add vxlan.calico type vxlan id 4096 dstport 4789
		iptables -P FORWARD DROP`)

	// These Pod CIDRs would cost the pod network all of its nodes.
	a, b, d := nodeA(), nodeB(), newNode("d", "192.0.2.4", "", "")
	a.PodCIDRs, b.PodCIDRs = nil, []string{"192.0.2.0/24"}
	h.publish(t, a, b, d)

	s := secondaryOn(t, h)
	s.visit(t, h.newPod(t, "web"), func() {
		assert.Regexp(t, `\nb +192.0.2.2 .*\nd +192.0.2.4 `, s.command(t, exitOK, "status"))
		assert.NoFileExists(t, h.path("bin", loopbackType))

		require.NoError(t, os.Remove(h.path("bin", "tenants")))
		awaitFile(t, h.path("bin", "tenants"))
	})
}

func TestOurUninstallerLeavesASecondaryAgentAlone(t *testing.T) {
	long(t)
	h := newHost(t, nodeA(), nodeB())
	h.startReady(t, h.pluginFlags(t)...)
	s := secondaryOn(t, h)
	s.startHealthy(t)
	s.attach(t, h.newPod(t, "vm"), "shop.100")
	s.stop(t) // It would repair the damage.
	h.stop(t)

	assert.NotContains(t, h.uninstall(t, exitOK), "tenants")
	flags := slices.Concat(s.flags, []string{"-node=a", "-topology", h.path("topology.json")})
	assert.Equal(t, "nothing to do\n", s.command(t, exitOK, "plan", flags...))
	assert.FileExists(t, h.path("leases", ".cnikit-topology-tenants"))
}

func TestASecondaryAgentServesAfterAStartDuringAnOutage(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.do(t, "ip link set lo up")
	b := nodeB()
	b.Tunnel = "port=none" // The pod network would complain of it.
	api := newAPIServer(t, h, nodeA(), b)
	flags := []string{"-source=kube", "-kubeconfig", api.endpoint.Kubeconfig(), "-http", defaultHTTP}

	s := secondaryOn(t, h)
	s.startHealthy(t, flags...)
	bridge := s.bridge(t)
	s.stop(t)

	// This is a reboot.
	h.do(t, "ip link del "+bridge)
	require.NoError(t, os.Remove(s.statusFile()))
	api.forbid(func(fakeapi.Request) bool { return true })
	s.start(t, flags...)

	s.awaitStatus(t, func(r report) bool { return r.Ready && r.Stale })
	s.attach(t, h.newPod(t, "web"), "shop.100")
	s.command(t, exitOK, "ready")
	s.awaitPage(t, "/readyz", "200")
	s.awaitPage(t, strictProbe, "503")

	api.permit()
	s.awaitPage(t, strictProbe, "200")
}

func TestASecondaryAgentNamesWhyItIsNotReady(t *testing.T) {
	t.Parallel()
	h := newHost(t, overlay.Node{Name: "a", UID: "a", Addresses: []string{"192.0.2.9"}})
	s := secondaryOn(t, h)
	s.start(t)
	s.awaitNotReady(t, finding{Code: codes.NodeAddressMissing})

	s.command(t, exitFailed, "ready")
	client := remote.Client{Socket: names.AgentSocket(s.path("leases"), "tenants")}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.ErrorContains(c, client.Ready(t.Context()), "192.0.2.9")
	}, patience, step)

	h.publish(t, overlay.Node{Name: "a", UID: "a", Addresses: []string{"192.0.2.1"}})
	s.awaitStatus(t, isHealthy)
	require.NoError(t, client.Ready(t.Context()))
}

func TestASecondaryAgentOnlyGuardsItsBackend(t *testing.T) {
	t.Parallel()
	h, other := newPair(t)
	h.publish(t, nodeA())
	h.do(t, "iptables -P FORWARD DROP")
	s := secondaryOn(t, h)
	before := h.state(t)
	s.startHealthy(t, "-tunnel")

	s.requireCleanCheck(t)
	assert.NotRegexp(t, "masquerade|snat", h.do(t, "nft list ruleset"))
	assert.NotRegexp(t, `10\.244`, h.do(t, "nft list ruleset"))
	assert.Equal(t, "0\n", h.do(t, "sysctl -n net.ipv4.ip_forward"))

	require.NoError(t, other.ns.Do(func() error {
		conn, err := net.Dial("udp", "192.0.2.1:6081")
		if err == nil {
			defer conn.Close()
			_, err = conn.Write([]byte("not from a node"))
		}
		return err
	}))
	rig.Await(t, "the filter drops the packet", func() bool {
		return strings.Contains(h.do(t, "nft list table inet cnikit_overlay_tenants"), "packets 1 ")
	})

	s.stop(t)
	s.command(t, exitOK, "uninstall", "-tunnel")
	require.Equal(t, before, h.state(t))
}

// A tenant may give its network the name of the pod network.
func TestGCOfASecondaryAgentDeletesOnlyItsOwnAttachments(t *testing.T) {
	// For a plugin that it doesn't know, gc must enter every network namespace, including the machine's own.
	testenv.RealRoot(t)
	t.Parallel()
	h := newGCHost(t)
	h.addLibcniPod(t, "cnikit", "live")
	h.addLibcniPod(t, "cnikit", "gone").vanish(t)
	h.stop(t)

	s := secondaryOn(t, h)
	s.startHealthy(t, "-result-cache", h.path("libcni"), "-cri-socket", serveCRI(t), "-gc-grace=0s")
	assert.Equal(t, "nothing to do\n", s.command(t, exitOK, "gc"))

	s.attach(t, h.newPod(t, "live"), "cnikit")
	lost := h.newPod(t, "lost")
	s.attach(t, lost, "cnikit")
	lost.inside().do(t, "ip link del net1")

	assert.Regexp(t, "^.*deleted: lost/net1\n.*passed: live/net1\n$", s.command(t, exitOK, "gc", "-check"))
	assert.NoFileExists(t, h.path("libcni/results/cnikit-lost-net1"))
	assert.FileExists(t, h.path("libcni/results/cnikit-gone-eth0"))
	assert.Len(t, h.leases(t), 4)
}

package agent_test

import (
	"net"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPlan(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	flags := h.fileFlags()
	assert.Contains(t, h.cli(t, exitFailed, "plan", flags...), "topology.json")
	h.publish(t, nodeA(), nodeB())
	before := h.state(t)
	out := h.cli(t, exitFindings, "plan", h.pluginFlags(t, flags...)...)
	for _, line := range []string{"+ cnikit.5000", "+ 10.244.2.0/24", "+ 10-cnikit.conflist", "+ cnikit-bridge"} {
		assert.Contains(t, out, line)
	}
	assert.Empty(t, before.Diff(h.state(t)))
	assert.Equal(t, "topology.json\n", h.do(t, "ls -A "+h.dir))
	assert.Empty(t, h.do(t, "ls -A "+h.run))

	h.start(t)
	h.status(t, isCalm)
	h.awaitSocket(t)
	assert.Equal(t, "nothing to do\n", h.cli(t, exitOK, "plan"))
	out = h.cli(t, exitFindings, "plan", "-mtu", "1400", "-disable-gc")
	assert.Regexp(t, `~ cnikit.5000: .* => .*1400`, out)
	assert.Contains(t, out,
		" bytes\n      .disableGC: absent => true\n      .plugins[0].mtu: 1450 => 1400\ncnikit-agent: ")
	h.end(t)

	conflist := h.do(t, "cat "+h.conflist())
	for content, want := range map[string]string{
		conflist + "\n":             "all keys keep their values",
		`{"old":[],` + conflist[1:]: ".old: [] => absent",
		"{":                         "is not a conflist",
	} {
		h.put(t, "net.d/10-cnikit.conflist", content)
		assert.Contains(t, h.cli(t, exitFindings, "plan", flags...), want)
	}

	h.do(t, "ip route del 10.244.2.0/24")
	require.NoError(t, os.Remove(h.path("topology.json")))
	assert.Regexp(t, `(?s)is stale.*\+ 10.244.2.0/24.*topology.json`, h.cli(t, exitFailed, "plan", flags...))
}

func TestCheckPassesBeforeAndAfterTheInstallation(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.put(t, "etc/containerd/config.toml", `plugins.cri.cni.conf_dir = "/net.d"`)
	before := h.state(t)
	out := h.cli(t, exitOK, "check", h.fileFlags("-host-root", h.dir)...)
	for _, topic := range []string{
		"rights", "kernel", "nodes", "tunnel", "pods +MTU 1450", "sysctls", "routes", "firewall", "runtime", "other CNIs",
	} {
		assert.Regexp(t, "\nok +"+topic, out)
	}
	assert.Regexp(t, "\nnote +peers +.*UDP port 4789", out)
	assert.Empty(t, before.Diff(h.state(t)))
	h.publish(t, nodeA()) // b would not answer
	h.start(t)
	h.status(t, isCalm)
	h.awaitSocket(t)
	assert.Regexp(t, "\nok +agent +is ready", h.cli(t, exitOK, "check", "-host-root", h.dir))
}

func TestCheckFindsABlockedTunnelPort(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3).up(t)
	a := c.hosts[0]
	a.awaitSocket(t)
	assert.Regexp(t, "\nok +peers +2 of 2 ", a.cli(t, exitOK, "check", "-host-root", a.dir))
	c.hosts[1].do(t, "iptables -I INPUT -p udp --dport 4789 -j DROP")
	a.do(t, "iptables -I OUTPUT -d 192.0.2.3 -j DROP")
	out := a.cli(t, exitFindings, "check", "-host-root", a.dir)
	assert.Regexp(t,
		`\nFAIL +peers +1 of 2 .* only on the underlay, such as "b".* UDP port 4789 between 192.0.2.1 and 192.0.2.2`, out)
	assert.Regexp(t, `\nnote +peers +1 of 2 .* do not answer .*"c".* the node is up`, out)
	assert.Regexp(t, `\nFAIL +firewall +a rule of chain OUTPUT .* to other nodes, such as 192.0.2.3`, out)
	assert.Contains(t, out, "faults: 2\n")
	a.do(t, "iptables -I OUTPUT -d 192.0.2.2 -j DROP")
	assert.Regexp(t, `\nFAIL +peers +2 of 2 .* do not answer`, a.cli(t, exitFindings, "check", "-host-root", a.dir))
}

func TestCheckNamesEachCause(t *testing.T) {
	t.Parallel()
	run := func(commands ...string) func(*testing.T, *host) {
		return func(t *testing.T, h *host) { h.do(t, commands...) }
	}
	put := func(path, content string) func(*testing.T, *host) {
		return func(t *testing.T, h *host) { h.put(t, path, content) }
	}
	for _, c := range firstOrAll(t, []struct {
		want   string
		damage func(*testing.T, *host)
	}{
		{"tunnel .*UDP port taken by a program", func(t *testing.T, h *host) {
			var socket net.PacketConn
			require.NoError(t, h.ns.Do(func() (err error) { socket, err = net.ListenPacket("udp4", ":4789"); return err }))
			t.Cleanup(func() { socket.Close() })
		}},
		{
			"tunnel .*taken by the device cilium_vxlan(?s:.*)note .*of Cilium",
			run("ip link add cilium_vxlan up type vxlan external dstport 4789"),
		},
		{"tunnel .*the device other, which is not ours", run("ip link add other type vxlan id 5000 dstport 4789")},
		{"tunnel .*a bridge link that is not ours", run("ip link add cnikit.5000 type bridge")},
		{"tunnel .*no link of this node has the address", run("ip addr flush dev eth0")},
		{"agent .*another program has the port", func(t *testing.T, h *host) {
			h.do(t, "ip link set lo up")
			listen(t, h.ns, "tcp", defaultHTTP)
		}},
		{"pods .*raise it to 1330", run("ip link set eth0 mtu 1300")},
		{"firewall .*drops packets", run("iptables -P FORWARD DROP")},
		{
			"bridge .*10.42.0.1/24 of another network", run("ip link add cni0 type bridge", "ip addr add 10.42.0.1/24 dev cni0"),
		},
		{"other CNIs .*05-other.conf: comes before", put("net.d/05-other.conf", "{}")},
		{"rights .*-data-dir: cannot write", put("leases", "")},
		{"nodes .*topology.json", put("topology.json", "{")},
		{"nodes .*is not among the nodes", func(t *testing.T, h *host) { h.publish(t, nodeB()) }},
		{
			"runtime .*uses /k3s/net.d",
			put("var/lib/rancher/k3s/agent/etc/containerd/config.toml", "plugins.cri.cni.conf_dir = '/k3s/net.d'"),
		},
		{"runtime .*lacks an executable plugin loopback", func(t *testing.T, h *host) {
			h.put(t, "etc/containerd/config.toml", "plugins.cri.cni = {conf_dir = '/net.d', bin_dir = '/bin'}")
			require.NoError(t, os.Symlink(imageDir(t), h.path("bin")))
		}},
	}) {
		h := newHost(t, nodeA(), nodeB())
		c.damage(t, h)
		out := h.cli(t, exitFindings, "check", h.fileFlags("-host-root", h.dir)...)
		assert.Regexp(t, "\nFAIL  "+c.want, out)
		assert.Contains(t, out, "faults: 1\n")
	}
}

func TestCheckPrintsEachFlagOnce(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.start(t, "-mtu", "1400", "-keep-source", "10.1.0.0/16", "-cri-socket", h.path("cri"))
	h.status(t, isCalm)
	h.awaitSocket(t)
	assert.Regexp(t, `\nflags: -conf-dir=\S+ -cri-socket=\S+/cri -data-dir=\S+ -host-root=\S+ -keep-source=10.1.0.0/16,10.2.0.0/16 -mtu=1300 -node=a -resync=-1s -status-file=\S+ -topology=\S+\n`,
		h.cli(t, exitOK, "check", "-host-root", h.dir, "-mtu=1300", "-keep-source=10.2.0.0/16"))
}

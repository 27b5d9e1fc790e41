package agent_test

import (
	"net"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestPlan(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	flags := h.fileFlags()
	assert.Contains(t, h.runCommand(t, exitFailed, "plan", flags...), "topology.json")
	h.publish(t, nodeA(), nodeB())

	before := h.state(t)
	out := h.runCommand(t, exitFindings, "plan", h.pluginFlags(t, flags...)...)
	for _, line := range []string{"+ cnikit.5000", "+ 10.244.2.0/24", "+ 10-cnikit.conflist", "+ cnikit-bridge"} {
		assert.Contains(t, out, line)
	}
	assert.Empty(t, before.Diff(h.state(t)))
	assert.Equal(t, "topology.json\n", h.do(t, "ls -A "+h.dir))
	assert.Empty(t, h.do(t, "ls -A "+h.run))

	h.start(t)
	h.awaitStatus(t, isSettled)
	h.awaitSocket(t)
	assert.Equal(t, "nothing to do\n", h.runCommand(t, exitOK, "plan"))
	out = h.runCommand(t, exitFindings, "plan", "-mtu", "1400", "-disable-gc")
	assert.Regexp(t, `~ cnikit.5000: .* => .*1400`, out)
	assert.Contains(t, out,
		" bytes\n      .disableGC: absent => true\n      .plugins[0].mtu: 1450 => 1400\ncnikit-agent: ")
	h.stop(t)

	conflist := h.do(t, "cat "+h.conflist())
	h.put(t, "net.d/10-cnikit.conflist", conflist+"\n")
	assert.Equal(t, "nothing to do\n", h.runCommand(t, exitOK, "plan", flags...))
	require.NoError(t, os.Chmod(h.conflist(), 0o666))
	assert.Contains(t, h.runCommand(t, exitFindings, "plan", flags...), "no values change")

	for content, want := range map[string]string{
		`{"old":[],` + conflist[1:]: ".old: [] => absent",
		"{":                         "is not a conflist",
	} {
		h.put(t, "net.d/10-cnikit.conflist", content)
		assert.Contains(t, h.runCommand(t, exitFindings, "plan", flags...), want)
	}

	h.do(t, "ip route del 10.244.2.0/24")
	require.NoError(t, os.Remove(h.path("topology.json")))
	assert.Regexp(t, `(?s)is stale.*\+ 10.244.2.0/24.*topology.json`, h.runCommand(t, exitFailed, "plan", flags...))
}

func TestCheckPassesBeforeAndAfterTheInstallation(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.put(t, "etc/containerd/config.toml", `plugins.cri.cni.conf_dir = "/net.d"`)
	before := h.state(t)

	r := h.check(t, exitOK, h.fileFlags()...)
	for _, topic := range []string{
		"rights", "kernel", "nodes", "tunnel", "sysctls", "routes", "firewall", "runtime", "other CNIs",
	} {
		r.require(t, "ok", topic, finding{})
	}
	r.require(t, "ok", "pods", finding{Text: []string{"MTU 1450"}})
	r.require(t, "note", "peers", finding{Code: codes.CheckSkipped, Text: []string{"UDP port 4789"}})
	assert.Empty(t, before.Diff(h.state(t)))

	h.publish(t, nodeA()) // b would not answer
	h.start(t)
	h.awaitStatus(t, isSettled)
	h.awaitSocket(t)
	h.check(t, exitOK).require(t, "ok", "agent", finding{})
}

func TestCheckFindsABlockedTunnelPort(t *testing.T) {
	long(t)
	c := newCluster(t, 3).start(t)
	a := c.hosts[0]
	a.awaitSocket(t)
	a.check(t, exitOK).require(t, "ok", "peers", finding{Text: []string{"2 of 2 "}})

	c.hosts[1].do(t, "iptables -I INPUT -p udp --dport 4789 -j DROP")
	a.do(t, "iptables -I OUTPUT -d 192.0.2.3 -j DROP")
	r := a.check(t, exitFindings)
	blocked := finding{
		Code: codes.TunnelBlocked, Subject: "b",
		Text: []string{"1 of 2 ", "UDP port 4789 between 192.0.2.1 and 192.0.2.2"},
	}
	r.require(t, "fail", "peers", blocked)
	r.require(t, "note", "peers", finding{Code: codes.PeerUnreachable, Subject: "c", Text: []string{"1 of 2 "}})
	r.require(t, "fail", "firewall", finding{Code: codes.FirewallDropsTunnel, Text: []string{"OUTPUT", "192.0.2.3"}})
	assert.Equal(t, 2, r.Faults)

	a.do(t, "iptables -I OUTPUT -d 192.0.2.2 -j DROP")
	a.check(t, exitFindings).require(t, "fail", "peers", finding{Code: codes.PeerUnreachable, Text: []string{"2 of 2 "}})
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
		topic  string
		want   finding
		damage func(*testing.T, *host)
	}{
		{"tunnel", finding{Code: codes.PortTaken, Subject: "4789", Text: []string{"program"}}, func(t *testing.T, h *host) {
			var socket net.PacketConn
			require.NoError(t, h.ns.Do(func() (err error) { socket, err = net.ListenPacket("udp4", ":4789"); return err }))
			t.Cleanup(func() { socket.Close() })
		}},
		{
			"tunnel", finding{Code: codes.PortTaken, Subject: "4789", Text: []string{"cilium_vxlan"}},
			run("ip link add cilium_vxlan up type vxlan external dstport 4789"),
		},
		{"tunnel", finding{Code: codes.VNITaken, Subject: "other"}, run("ip link add other type vxlan id 5000 dstport 4789")},
		{"tunnel", finding{Code: codes.DeviceTaken, Subject: "cnikit.5000"}, run("ip link add cnikit.5000 type bridge")},
		{"tunnel", finding{Code: codes.UnderlayAddress, Subject: "192.0.2.1"}, run("ip addr flush dev eth0")},
		{"agent", finding{Code: codes.HTTPPortBusy, Subject: defaultHTTP}, func(t *testing.T, h *host) {
			listen(t, h.ns, "tcp", defaultHTTP)
		}},
		{"pods", finding{Code: codes.PodMTU, Text: []string{"1330"}}, run("ip link set eth0 mtu 1300")},
		{"firewall", finding{Code: codes.FirewallDropsPods}, run("iptables -A FORWARD -j DROP")},
		{
			"bridge", finding{Code: codes.BridgeInUse, Subject: "cni0", Text: []string{"10.42.0.1/24"}},
			run("ip link add cni0 type bridge", "ip addr add 10.42.0.1/24 dev cni0"),
		},
		{
			"other CNIs", finding{Code: codes.ConflistPrecedence, Text: []string{"05-other.conf"}},
			put("net.d/05-other.conf", "{}"),
		},
		{"rights", finding{Code: codes.PermissionDenied, Text: []string{"-data-dir"}}, put("leases", "")},
		{"nodes", finding{Code: codes.SourceError, Text: []string{"topology.json"}}, put("topology.json", "{")},
		{"nodes", finding{Code: codes.NodeProblem, Subject: "a"}, func(t *testing.T, h *host) { h.publish(t, nodeB()) }},
		{
			"runtime", finding{Code: codes.RuntimeDirectory, Subject: "-conf-dir", Text: []string{"/k3s/net.d"}},
			put("var/lib/rancher/k3s/agent/etc/containerd/config.toml", "plugins.cri.cni.conf_dir = '/k3s/net.d'"),
		},
		{
			"runtime", finding{Code: codes.RuntimeDirectory, Subject: "-bin-dir", Text: []string{"distribution: debian"}},
			func(t *testing.T, h *host) {
				h.flags = append(h.flags, h.pluginFlags(t)...)
				h.put(t, "etc/containerd/config.toml", "plugins.cri.cni = {conf_dir = '/net.d', bin_dir = '/usr/lib/cni'}")
			},
		},
		{"runtime", finding{Code: codes.LoopbackMissing}, func(t *testing.T, h *host) {
			h.put(t, "etc/containerd/config.toml", "plugins.cri.cni = {conf_dir = '/net.d', bin_dir = '/bin'}")
			require.NoError(t, os.Symlink(imageDir(t), h.path("bin")))
		}},
	}) {
		t.Run(c.want.Code, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA(), nodeB())
			c.damage(t, h)

			r := h.check(t, exitFindings, h.fileFlags()...)
			r.require(t, "fail", c.topic, c.want)
			assert.Equal(t, 1, r.Faults)
			cilium := finding{Code: codes.OtherCNI, Subject: "cilium_vxlan", Text: []string{"Cilium"}}
			assert.Equal(t, slices.Contains(c.want.Text, cilium.Subject), cilium.in(r.of("note", "other CNIs")))
		})
	}
}

func TestCheckPrintsEachFlagOnce(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.start(t, "-mtu", "1400", "-keep-source", "10.1.0.0/16", "-cri-socket", h.path("cri"))
	h.awaitStatus(t, isSettled)
	h.awaitSocket(t)

	assert.Regexp(t, `\nflags: -conf-dir=\S+ -cri-socket=\S+/cri -data-dir=\S+ -host-root=\S+ -keep-source=10.1.0.0/16,10.2.0.0/16 -mtu=1300 -node=a -resync=-1s -status-file=\S+ -topology=\S+\n`,
		h.runCommand(t, exitOK, "check", "-host-root", h.dir, "-mtu=1300", "-keep-source=10.2.0.0/16"))
}

// containerd 2.4 ignores bin_dir in the runtime plugin's table, and the file does not show the version of containerd.
func TestCheckDoubtsAnIgnoredBinDir(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.flags = append(h.flags, h.pluginFlags(t)...)
	check := func(code int, settings string) checkReport {
		h.put(t, "etc/containerd/config.toml", "version = 3\n[plugins.'io.containerd.cri.v1.runtime'.cni]\n"+settings)
		return h.check(t, code, h.fileFlags()...)
	}
	doubt := finding{Code: codes.CheckSkipped, Text: []string{"containerd 2.4", "/opt/cni/bin", "bin_dirs"}}

	r := check(exitOK, "conf_dir = '/net.d'\nbin_dir = '/bin'")
	r.require(t, "note", "runtime", doubt)
	assert.False(t, finding{Text: []string{"/bin"}}.in(r.of("ok", "runtime")), "the directory is not approved")

	r = check(exitFindings, "conf_dir = '/elsewhere'\nbin_dir = '/bin'")
	r.require(t, "fail", "runtime", finding{Code: codes.RuntimeDirectory, Subject: "-conf-dir"})
	assert.Equal(t, 1, r.Faults)

	r = check(exitOK, "conf_dir = '/net.d'\nbin_dir = '/dead'\nbin_dirs = ['/bin']")
	r.require(t, "note", "runtime", finding{Code: codes.CheckSkipped, Text: []string{"/dead"}})

	r = check(exitFindings, "conf_dir = '/net.d'\nbin_dir = '/elsewhere'")
	r.require(t, "fail", "runtime", finding{Code: codes.RuntimeDirectory, Text: []string{"/elsewhere", "or /opt/cni/bin"}})
	r.require(t, "note", "runtime", doubt)
}

func TestCheckNamesADamagedKeyFileOnce(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.put(t, "keys/wireguard.key", "damaged")

	r := h.check(t, exitFindings, h.fileFlags("-backend=wireguard", "-wireguard-key-file", h.keyFile(),
		"-wireguard-pod-ranges=10.244.0.0/16,fd00::/16")...)
	r.require(t, "fail", "tunnel", finding{Code: codes.WireGuardKey, Subject: h.keyFile()})
	assert.Empty(t, r.of("fail", "state"))
}

package agent_test

import (
	"context"
	"encoding/json"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// An archivedNode is node a of [newShopAPI], as the agent and plugins of a commit have left it. testdata/README.md
// describes the archives.
type archivedNode struct {
	*host
	underlay *cnitest.Underlay
	this     release
	runtime  chain.Runner // with this release's plugins

	web, db, other *pod
}

// restoreNode needs its own mounts, because the files have absolute paths. They may hide the clone, so this release is
// looked up first.
func restoreNode(t *testing.T, name string) *archivedNode {
	archive, err := os.ReadFile("testdata/state-" + name + ".tar.gz")
	require.NoError(t, err)
	n := &archivedNode{this: thisRelease(t), underlay: newUnderlay(t, 1500)}
	for _, dir := range []string{"/run", "/var/tmp"} {
		require.NoError(t, unix.Mount("tmpfs", dir, "tmpfs", 0, ""))
	}

	n.host = joinHost(t, n.underlay, "a", "192.0.2.1/24")
	n.dir, n.run = "/var/tmp/cnikit-state", "/run/cnikit"
	n.flags = []string{
		"-node=a", "-conf-dir", n.path("net.d"), "-data-dir", n.path("leases"), "-status-file", n.statusFile(),
	}
	n.runtime = n.node.Runner(t, n.this.plugins, n.path("cache"))

	n.put(t, "archive", string(archive))
	n.do(t, "tar -C / -xzf "+n.path("archive"), "ip addr add 2001:db8::1/64 dev eth0 nodad", "sh -e "+n.path("kernel.sh"))
	testenv.LoadRuleset(t, n.ns.Do, n.path("ruleset.netlink"))

	n.web, n.db, n.other = n.openPod(t, "web"), n.openPod(t, "db"), n.openPod(t, "other")
	n.web.mapPort(8080, 80)
	listen(t, n.web.ns, "tcp4", ":80")
	listen(t, n.web.ns, "tcp6", ":80")
	return n
}

func (n *archivedNode) attachments(t *testing.T) []chain.Cached {
	all, err := n.runtime.Cached(nil)
	require.NoError(t, err)
	return all
}

func (n *archivedNode) openPod(t *testing.T, name string) *pod {
	ns, err := cnitest.OpenNamespace("/run/netns/" + name)
	require.NoError(t, err)

	p := &pod{host: n.host, ns: ns, name: name}
	for _, a := range n.attachments(t) {
		if a.ContainerID == name {
			for _, ip := range a.Result.IPs {
				p.ips = append(p.ips, ip.Address.Addr())
			}
		}
	}
	require.Len(t, p.ips, 2)
	return p
}

// eachPod calls CHECK or DEL for all pods, each with the conflist of its ADD.
func (n *archivedNode) eachPod(t *testing.T, call func(context.Context, *chain.List, chain.Attachment) error) {
	t.Helper()
	for _, a := range n.attachments(t) {
		list, err := chain.Parse(a.Config)
		require.NoError(t, err)
		require.NoError(t, call(t.Context(), list, a.Attachment), a.ContainerID)
	}
}

// newAPI returns the API server that the archived agent had.
func (n *archivedNode) newAPI(t *testing.T) *apiServer {
	api := newShopAPI(t, n.host)
	api.put(nodeB())
	api.putJSON("Pod", localPod("quoted"), localPod("new"))
	api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"db-egress"},
		"spec":{"podSelector":{"matchLabels":{"app":"db"}},"policyTypes":["Egress"]}}`)
	return api
}

// joinOutside returns a host on the node's link that has no routes to pods.
func (n *archivedNode) joinOutside(t *testing.T) *host {
	outside := joinHost(t, n.underlay, "outside", "192.0.2.9/24")
	outside.do(t, "ip addr add 2001:db8::9/64 dev eth0 nodad")
	return outside
}

func (n *archivedNode) startThisRelease(t *testing.T, api *apiServer, flags ...string) {
	n.launch(t, n.node.Logged(t, n.this.agent, slices.Concat([]string{
		"run", "-source=kube", "-kubeconfig", api.endpoint.Kubeconfig(), "-network-policy", "-network-policy-own-node",
		"-bin-dir", n.path("bin"), "-executables", n.this.plugins, "-log-level=debug",
	}, n.flags, flags)...))
}

// policyHandles returns the handles of the objects that must not be created anew, because packets would pass meanwhile.
func (n *archivedNode) policyHandles(t *testing.T) []string {
	listing := n.do(t, "nft --handle list table inet cnikit_policy_cnikit")
	return regexp.MustCompile(`(table .*|chain ingress|chain egress) \{ # handle \d+`).FindAllString(listing, -1)
}

func TestArchivedNodesAreTakenOver(t *testing.T) {
	long(t)
	for _, name := range []string{
		"515930f15a", "4992cb1f42", "891295216a", "11ec3462ba", "7395ffa00e", "6379f573ef", "4af5da6f7d",
		"4af5da6f7d-ptp", "ab251a6772", "ab251a6772-ptp",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if cnitest.OwnMounts(t) {
				restoreNode(t, name).testTakeOver(t)
			}
		})
	}
}

func (n *archivedNode) testTakeOver(t *testing.T) {
	api := n.newAPI(t)
	outside := n.joinOutside(t)

	peer := joinHost(t, n.underlay, "b", "192.0.2.2/24")
	peer.startOn(t, api.alsoOn(peer), peer.pluginFlags(t)...)
	peer.awaitStatus(t, isSettled)
	remote := peer.addPod(t, "remote")

	requireWorking := func(when string) {
		n.eachPod(t, n.runtime.Check)
		n.web.reach(t, n.db.ips[0])
		n.other.requireCutOff(t, n.db.ips[1], when)
		n.web.reach(t, remote.ips[1])
		n.web.reach(t, netip.MustParseAddr("192.0.2.9"))
		for _, node := range []string{"192.0.2.1", "2001:db8::1"} {
			require.NoError(t, outside.connectToPortOf(n.web, node), when)
		}
	}
	requireWorking("before the upgrade")

	denied, err := cnitest.OpenUDP(t.Context(), n.other.ns, n.db.ns, n.db.ips[0], time.Millisecond)
	require.NoError(t, err)
	defer denied.Close()
	go denied.Run(t.Context())

	handles := n.policyHandles(t)
	requireNoLoss(t, n.web, remote, func() { n.upgrade(t, api) })
	requireWorking("after the upgrade")
	require.Zero(t, denied.Report().Back)
	require.Equal(t, handles, n.policyHandles(t))
	n.requireCurrentRules(t)

	n.addAsKubelet(t, "new").reach(t, n.web.ips[0])
	n.deleteEverything(t, outside)
}

// upgrade starts this release's agent, at first without its API server.
func (n *archivedNode) upgrade(t *testing.T, api *apiServer) {
	api.forbid(func(fakeapi.Request) bool { return true })
	n.startThisRelease(t, api, "-network-policy-log")
	n.awaitStatus(t, func(r report) bool { return r.Stale && len(r.PodCIDRs) == 2 })

	api.permit()
	n.awaitLogAfter(t, 0, `target="policy rules" converged=true`)
	n.awaitLogAfter(t, 0, "target=conflist converged=true")
	n.awaitStatus(t, func(r report) bool { return isSettled(r) && !r.Stale })
	n.do(t, "cmp "+n.path("bin", "cnikit-ipam")+" "+filepath.Join(n.this.plugins, "cnikit-ipam"))
	require.NotRegexp(t, "level=WARN .*NetworkPolic.* lost", n.log())
}

// requireCurrentRules looks for what only some of the archived rulesets have.
func (n *archivedNode) requireCurrentRules(t *testing.T) {
	n.awaitCountedDrops(t, "inet cnikit_policy_cnikit", "inet cnikit_hostports")
	n.awaitOutput(t, "nft list set inet cnikit_policy_cnikit logged_denied_ingress_v4", "elements", 1)

	if strings.Contains(readText(t, n.conflist()), combinedBridge) {
		n.awaitProtected(t, n.web, n.db, n.other)
		n.awaitOutput(t, "nft list set bridge cnikit_neighbors_cnikit ports", n.other.port(), 1)
	}

	const forged = "10.244.1.200"
	n.other.inside().do(t, "ip addr add "+forged+"/24 dev eth0")
	defer n.other.inside().do(t, "ip addr del "+forged+"/24 dev eth0")
	n.web.requireCutOff(t, netip.MustParseAddr(forged), "a pod has forged its address")
}

func (n *archivedNode) deleteEverything(t *testing.T, outside *host) {
	n.eachPod(t, n.runtime.Del)
	n.deleteRestartedPod(t)
	require.Empty(t, n.leases(t))

	// A DEL with the conflist of 515930f15a lacks rulesDir, so it leaves the agent's record. The agent may then restore
	// the rules, until it sees the pod's link go.
	n.awaitOutput(t, "nft list ruleset", `"cnikit:`, 0)
	require.ErrorIs(t, outside.connectToPortOf(n.web, "192.0.2.1"), syscall.ECONNREFUSED)

	n.stop(t)
	n.uninstall(t, exitOK)
	require.Empty(t, n.do(t, "nft list tables"))
	require.NotContains(t, n.do(t, "ip -br link"), "cni")
	require.NotRegexp(t, "blackhole|unreachable", n.do(t, "ip -4 route", "ip -6 route"))
	require.Empty(t, n.do(t, "find "+n.path("bin")+" "+n.path("net.d")+" -type f"))
}

// deleteRestartedPod deletes the container whose restart has failed, if the archive has one.
func (n *archivedNode) deleteRestartedPod(t *testing.T) {
	n.runtime.CacheDir = n.path("restart")
	n.eachPod(t, n.runtime.Del)
}

// The archived firewall admits the host port of web, but not that of quoted.
func TestAnArchivedClosedHostIsTakenOver(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}
	n := restoreNode(t, "ab251a6772-closed")
	outside, quoted := n.joinOutside(t), n.openPod(t, "quoted")
	quoted.mapPort(8081, 80)
	listen(t, quoted.ns, "tcp4", ":80")
	listen(t, quoted.ns, "tcp6", ":80")

	nodes := []string{"192.0.2.1", "2001:db8::1"}
	requireOnlyWeb := func(when string) {
		for _, node := range nodes {
			require.NoError(t, outside.connectToPortOf(n.web, node), when)
			require.Error(t, dial(outside.ns, net.JoinHostPort(node, "8081"), 20*step), when)
		}
	}
	requireOnlyWeb("before the upgrade")
	n.upgrade(t, n.newAPI(t))
	requireOnlyWeb("after the upgrade")

	// No stored rule may keep a port open that the host closes.
	for _, tool := range []string{"iptables", "ip6tables"} {
		n.do(t, tool+" -D INPUT -p tcp --dport 8080 -j ACCEPT", tool+" -A INPUT -p tcp --dport 8081 -j ACCEPT")
	}
	for _, node := range nodes {
		require.NoError(t, outside.connectToPortOf(quoted, node))
		require.Eventually(t, func() bool {
			return dial(outside.ns, net.JoinHostPort(node, "8080"), 20*step) != nil
		}, patience, step)
	}

	n.eachPod(t, n.runtime.Del)
	n.stop(t)
	n.uninstall(t, exitOK)
	require.NotContains(t, n.do(t, "iptables -S", "ip6tables -S"), "cnikit")
}

// Only a noted interface gets its route_localnet switched off again.
func TestAnArchivedBridgeWithLoopbackPortsIsNoted(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}
	n := restoreNode(t, "515930f15a")
	require.Equal(t, "1\n", n.do(t, "sysctl -n net.ipv4.conf.cni0.route_localnet"))

	n.startThisRelease(t, n.newAPI(t))
	n.awaitOutput(t, "nft list table inet cnikit_hostports", `"cni0"`, 1)
}

func TestStatusShowsTheWarningsOfAnArchivedFile(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}
	n := restoreNode(t, "515930f15a")
	require.NotContains(t, readText(t, n.statusFile()), "findings")

	out, _ := n.capture(t, n.this.agent, "status", "-status-file", n.statusFile())
	require.Contains(t, out, "10.244.2.128/25")

	var r report
	out, _ = n.capture(t, n.this.agent, "status", "-json", "-status-file", n.statusFile())
	require.NoError(t, json.NewDecoder(strings.NewReader(out)).Decode(&r), out)
	requireFinding(t, r.warnings(), finding{Code: codes.Unknown, Text: []string{"10.244.2.128/25"}})
}

// The status file has "podCIDRsFor" and "noBridgeFor", and the new plugins are installed before the new agent runs.
func TestAnArchivedStatusRefusesOutdatedConflists(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}
	n := restoreNode(t, "4af5da6f7d-ptp")

	for _, c := range []struct{ current, outdated, reason string }{
		{"10.244.1.0/24", "10.244.9.0/24", "the subnet 10.244.9.0/24"},
		{"cnikit-ptp", "cnikit-bridge", "uses ptp"},
	} {
		list, err := chain.Parse([]byte(strings.ReplaceAll(readText(t, n.conflist()), c.current, c.outdated)))
		require.NoError(t, err)

		_, err = n.runtime.Add(t.Context(), list, n.newPod(t, "late").attachment())
		require.ErrorContains(t, err, c.reason)
		require.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code)
	}
}

// The file doesn't say that its portmap came from a template, but with both plugins each port would be mapped twice.
func TestOurPortmapReplacesTheOneInAStoredConflist(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.put(t, "net.d/10-cnikit.conflist", readText(t, "testdata/515930f15a.conflist"))

	h.start(t, h.pluginFlags(t)...)
	h.awaitConflistWith(t, combinedBridge)
	require.NotContains(t, readText(t, h.conflist()), `"portmap"`)
}

func TestPodsWaitForTheAgentWithAStoredTemplate(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())

	h.startReady(t, h.pluginFlags(t, "-conflist-template", "testdata/515930f15a.template")...)
	require.Contains(t, readText(t, h.conflist()), `"addNeedsReady": true`)
}

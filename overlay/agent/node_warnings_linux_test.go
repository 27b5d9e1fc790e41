package agent_test

import (
	"errors"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// With a warning, answers do not arrive; without a warning, they do.
func TestStrictReversePathFiltersAreReported(t *testing.T) {
	long(t)
	a, b := newPair(t)
	for _, h := range []*host{a, b} {
		for _, conf := range []string{"all", "default", "eth0"} {
			h.setRPFilter(t, conf, "0")
		}
		h.publish(t, nodeA(), nodeB())
		h.start(t, h.pluginFlags(t, "-resync", "50ms", "-masquerade=false")...)
	}

	for _, h := range []*host{a, b} {
		h.awaitStatus(t, isReady)
		h.awaitNoFindings(t)
	}
	p := a.addPod(t, "pod")
	other := netip.MustParseAddr("192.0.2.2")
	p.reach(t, other)

	strict := finding{Code: codes.StrictRPFilter, Subject: "eth0", Text: []string{"net.ipv4.conf.eth0.rp_filter=2"}}
	b.setRPFilter(t, "eth0", "1")
	atB := b.awaitOnlyFindings(t, strict).Warnings[0]
	p.requireCutOff(t, other, "the filter is strict")

	b.setRPFilter(t, "eth0", "2")
	b.awaitNoFindings(t)
	p.reach(t, other)

	a.setRPFilter(t, "cnikit.5000", "1") // the agent repairs it
	p.reach(t, other)

	b.setRPFilter(t, "all", "1") // the default of some distributions
	b.setRPFilter(t, "eth0", "0")
	b.awaitOnlyFindings(t, strict)
	p.requireCutOff(t, other, "the filter is strict")
	b.setRPFilter(t, "eth0", "2")
	b.awaitNoFindings(t)
	p.reach(t, other) // the greater value counts
	p.reach(t, netip.MustParseAddr("10.244.2.0"))

	b.stop(t)
	assert.Equal(t, 2, strings.Count(b.log(), `msg="this host needs attention" reason="`+atB+`"`), "once each time")
	assert.Equal(t, 2, strings.Count(b.log(), `msg="finding resolved" reason="`+atB+`"`))
}

// Masqueraded packets pass strict filters, and hosts without routes to pods answer them.
func TestPodsReachTheWorld(t *testing.T) {
	long(t)
	underlay := newUnderlay(t, 1500)
	a, b := joinHost(t, underlay, "a", "192.0.2.1/24"), joinHost(t, underlay, "b", "192.0.2.2/24")
	joinHost(t, underlay, "outside", "192.0.2.9/24")
	outside := netip.MustParseAddr("192.0.2.9")

	flags := a.pluginFlags(t)
	for _, h := range []*host{a, b} {
		h.setRPFilter(t, "all", "1")
		h.publish(t, nodeA(), nodeB())
		h.startReady(t, flags...)
		h.awaitNoFindings(t)
	}

	p := a.addPod(t, "pod")
	for _, to := range []string{"192.0.2.9", "192.0.2.2", "10.244.2.0"} {
		p.reach(t, netip.MustParseAddr(to))
	}

	a.kill(t)
	p.reach(t, outside)

	a.start(t, append(flags, "-masquerade=false")...)
	a.awaitOnlyFindings(t, finding{Code: codes.StrictRPFilter, Subject: "eth0"})
	require.Eventually(t, func() bool {
		_, err := p.ns.Ping(t.Context(), cnitest.Ping{To: outside, Timeout: time.Second})
		return errors.Is(err, cnitest.ErrNoReply)
	}, patience, step, "the host outside has no route to pods")
}

// A strict IPv4 filter does not drop packets of pods with only IPv6.
func TestReversePathFiltersOfIPv6PodsDoNotMatter(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.setRPFilter(t, "all", "1")
	n := nodeA()

	h.publish(t, n)
	h.start(t, "-masquerade=false")
	h.awaitOnlyFindings(t, finding{Code: codes.StrictRPFilter, Subject: "eth0"})

	n.PodCIDRs = n.PodCIDRs[1:]
	h.publish(t, n)
	h.awaitNoFindings(t)
}

// A runtime takes the first file by name, and pods get its network.
func TestAFileThatComesBeforeTheConflistIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	put := func(name string) string {
		path := h.path("net.d", name)
		require.NoError(t, install.WriteFile(path, install.File{Content: []byte(`{"name":"theirs"}`)}))
		return path
	}

	require.NoError(t, os.MkdirAll(h.path("net.d", "00-directory.conflist"), 0o755))
	put("00-other.conflist.bak")
	put("20-other.conflist")
	h.startReady(t, "-resync", "50ms")
	h.awaitNoFindings(t)

	for _, name := range []string{"05-other.conf", "10-cni.json", ".hidden.conflist"} {
		path := put(name)
		h.awaitOnlyFindings(t, finding{Code: codes.ConflistPrecedence, Subject: path})
		require.NoError(t, os.Remove(path))
		h.awaitNoFindings(t)
	}

	put("05-other.conflist")
	put("06-other.conflist")
	first := finding{Code: codes.ConflistPrecedence, Subject: h.path("net.d", "05-other.conflist")}
	h.awaitOnlyFindings(t, first) // the first file counts
}

func TestPluginsThatATemplateNeedsAreReportedWhenTheyAreNotThere(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.put(t, "template", `{"cniVersion":"1.0.0","name":{{json .Name}},"plugins":[
		{"type":"bridge","ipam":{"type":"host-local"}},{"type":"cnikit-bridge"},{"type":"bridge"}]}`)
	h.putPlugin(t, "bridge", allVersions)
	require.NoError(t, os.Chmod(h.path("bin", "bridge"), 0o644)) // not executable

	h.start(t, h.pluginFlags(t,
		"-conflist-template", h.path("template"), "-resync", "50ms")...)
	missing := func(names string) finding {
		return finding{Code: codes.PluginMissing, Subject: h.conflist(), Text: []string{" lacks " + names + ", which "}}
	}
	h.awaitOnlyFindings(t, missing("bridge, host-local"))

	require.NoError(t, os.Chmod(h.path("bin", "bridge"), 0o755))
	warning := h.awaitOnlyFindings(t, missing("host-local")).Warnings[0]

	h.putPlugin(t, "host-local", allVersions)
	h.awaitNoFindings(t)
	assert.Contains(t, h.log(), warning)
}

// With a warning, pods do not reach the other node; without a warning, they do.
func TestAFirewallThatDropsPacketsOfPodsIsReported(t *testing.T) {
	long(t)
	testenv.LegacyIPTables(t)
	a, b := newPair(t)
	for _, h := range []*host{a, b} {
		h.publish(t, nodeA(), nodeB())
		h.startReady(t, h.pluginFlags(t, "-resync", "200ms", "-accept-forward=false")...)
	}
	p, q := a.addPod(t, "p"), b.addPod(t, "q")
	p.reach(t, q.ips[0])

	for tool, by := range map[string]string{
		"iptables-legacy": "FORWARD of iptables-legacy",
		"iptables-nft":    "FORWARD in the nftables table ip filter",
	} {
		a.do(t, tool+" -P FORWARD DROP")
		a.awaitOnlyFindings(t, finding{Code: codes.FirewallDropsPods, Text: []string{by}})
		p.requireCutOff(t, q.ips[0], "the policy is to drop")

		for _, rule := range []string{
			"-N PODS", "-A PODS -s 10.244.0.0/16 -j ACCEPT", "-A PODS -d 10.244.0.0/16 -j ACCEPT", "-I FORWARD -j PODS",
		} {
			a.do(t, tool+" "+rule) // the last one changes the warning
		}
		a.awaitNoFindings(t)
		p.reach(t, q.ips[0])
	}

	a.stop(t)
	assert.Equal(t, 2, strings.Count(a.log(), "this host needs attention"), "once each time")
}

// If the node were not ready, Kubernetes would evict the pods that have the addresses.
func TestAFullRangeIsReported(t *testing.T) {
	long(t)
	h := newHost(t)
	h.publish(t, overlay.Node{
		Name: "a", UID: "uid-a", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.244.1.0/30"},
	})
	h.startReady(t, h.pluginFlags(t, "-resync", "50ms")...)
	h.awaitNoFindings(t)

	p := h.addPod(t, "pod")
	require.Empty(t, h.awaitOnlyFindings(t, finding{Code: codes.IPRangeFull}).Blockers)
	require.NoError(t, h.runtimeStatus(t))

	require.NoError(t, p.del(t))
	h.awaitNoFindings(t)
}

// Outdated plugins, for example after an update on a full disk, still attach pods.
func TestAFailedUpdateLeavesTheNodeReady(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	flags := h.pluginFlags(t)
	h.startReady(t, flags...)
	h.stop(t)

	own := h.path("bin", "cnikit-ipam")
	content, err := os.ReadFile(own)
	require.NoError(t, err)
	require.NoError(t, os.Remove(h.path("bin", ".cnikit-agent.cnikit-installed")))
	// works, but is not recorded
	require.NoError(t, install.WriteFile(own, install.File{Content: append(content, 0), Mode: 0o755}))

	h.start(t, flags...)
	outdated := finding{Code: codes.TargetFailing, Subject: "executables"}
	h.awaitOnlyFindings(t, outdated)
	h.awaitStatus(t, func(r report) bool { return len(r.Blockers) == 1 && outdated.in(findingsAt(r.Findings, "blocker")) })
	h.addPod(t, "pod")
	assert.NotContains(t, h.log(), "not ready")

	require.NoError(t, os.Remove(own)) // without it the node cannot attach pods until the agent installs a new one
	h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Warnings) == 0 })
}

// In a container without privileges /proc/sys is read-only. The agent accepts correct settings and
// reports wrong ones.
func TestAgentWorksWithReadOnlySettings(t *testing.T) {
	long(t)
	if !cnitest.OwnMounts(t) {
		return
	}

	for _, forwards := range []string{"1", "0"} {
		h := newHost(t, nodeA(), nodeB())
		h.do(t, "sysctl -w net.ipv4.ip_forward="+forwards)
		h.do(t, "sysctl -w net.ipv6.conf.all.forwarding="+forwards)
		require.NoError(t, h.ns.Do(func() error {
			return errors.Join(unix.Mount("/proc/sys", "/proc/sys", "", unix.MS_BIND|unix.MS_REC, ""),
				unix.Mount("", "/proc/sys", "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""))
		}))

		h.start(t, "-resync", "100ms")
		r := h.awaitStatus(t, func(r report) bool { return r.Ready && (len(r.Warnings) > 0) == (forwards == "0") })
		assert.FileExists(t, h.conflist())
		if forwards == "0" {
			requireFinding(t, r.warnings(), finding{Code: codes.TargetFailing, Text: []string{"ip_forward"}})
			h.awaitSocket(t)
			readOnly := finding{Code: codes.SysctlReadOnly, Subject: "net/ipv4/ip_forward", Text: []string{"read-only"}}
			h.check(t, exitFindings).require(t, "fail", "sysctls", readOnly)
		}
		h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24"}})

		h.stop(t)
		require.NoError(t, h.ns.Do(func() error { return unix.Unmount("/proc/sys", unix.MNT_DETACH) }))
	}
}

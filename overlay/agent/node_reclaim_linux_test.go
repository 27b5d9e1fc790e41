package agent_test

import (
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
)

// startWithSmallRange starts an agent that has the chart's capabilities, and no list from a runtime. The Pod CIDRs
// must be unique, because the agent spares the IPs in the namespaces of other tests.
func startWithSmallRange(t *testing.T, cidr4, cidr6 string, flags ...string) *host {
	h := newHost(t, newNode("a", "192.0.2.1", cidr4, cidr6))
	h.startReady(t, h.pluginFlags(t, append([]string{"-result-cache", h.path("libcni")}, flags...)...)...)
	return h
}

// ageLeases makes the leases of pods an hour old.
func (h *host) ageLeases(t *testing.T, pods ...*pod) {
	for _, ip := range ipsOf(pods...) {
		require.NoError(t, os.Chtimes(h.path("leases", "cnikit", ip), time.Time{}, time.Now().Add(-time.Hour)))
	}
}

func ipsOf(pods ...*pod) (ips []string) {
	for _, p := range pods {
		for _, ip := range p.ips {
			ips = append(ips, ip.String())
		}
	}
	slices.Sort(ips)
	return ips
}

func (h *host) awaitLeasesOf(t *testing.T, pods ...*pod) {
	t.Helper()
	onlyTheirs := func(c *assert.CollectT) { assert.Equal(c, ipsOf(pods...), h.leases(t)) }
	require.EventuallyWithT(t, onlyTheirs, patience, 10*step)
}

// unmark removes the alias of a pod's link, which then looks like a link of flannel or the reference plugins.
func (h *host) unmark(t *testing.T, p *pod) (link string) {
	match := regexp.MustCompile(`(veth\w+)@.*alias \S+:` + p.name + `:eth0`).FindStringSubmatch(h.do(t, "ip -o link"))
	require.NotNil(t, match)
	h.runScript(t, `ip link set %s alias ""`, match[1])
	return match[1]
}

func TestAFullRangeFreesOnlyTheLeasesOfDeadPods(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ plugin, cidr4, cidr6 string }{
		{"bridge", "10.208.1.0/29", "fd00:208:1::/64"},
		{"ptp", "10.208.2.0/29", "fd00:208:2::/64"},
		{"bridge", "10.208.3.0/24", "fd00:208:3::/125"},
	} {
		t.Run(c.plugin+" "+c.cidr4, func(t *testing.T) {
			t.Parallel()
			h := startWithSmallRange(t, c.cidr4, c.cidr6, "-plugin="+c.plugin)
			live, unmarked, starting := h.addPod(t, "live"), h.addPod(t, "unmarked"), h.addPod(t, "starting")
			dead, linkless := h.addPod(t, "dead"), h.addLibcniPod(t, "cnikit", "linkless")
			for _, ip := range h.leases(t) {
				if !slices.Contains(ipsOf(live, unmarked, starting, dead), ip) {
					linkless.ips = append(linkless.ips, netip.MustParseAddr(ip))
				}
			}

			h.unmark(t, unmarked)
			h.ageLeases(t, live, unmarked, dead, linkless)
			starting.vanish(t) // an ADD takes its leases before it creates the link
			linkless.vanish(t) // the runtime's cache still leads to its namespace
			dead.vanish(t)

			kept := []*pod{live, unmarked, starting, linkless}
			if netip.MustParsePrefix(c.cidr6).Bits() == 125 { // without a broadcast address, it has one IP more
				kept = append(kept, h.addPod(t, "last"))
			}
			h.awaitLeasesOf(t, kept...)
			h.awaitNoFinding(t, finding{Code: codes.IPRangeFull})

			next := h.addPod(t, "next")
			for _, ip := range slices.Concat(live.ips, unmarked.ips) {
				next.reach(t, ip)
			}

			require.NoError(t, dead.del(t), "a late DEL")
			h.awaitLeasesOf(t, append(kept, next)...)
			for _, ip := range live.ips {
				next.reach(t, ip)
			}
		})
	}
}

// After a reboot, no pod is left to show how the plugin connects its pods.
func TestLeasesAreFreedWithoutAnyRunningPod(t *testing.T) {
	t.Parallel()
	h := newHost(t, newNode("a", "192.0.2.1", "10.208.4.0/30", "fd00:208:4::/64"))
	h.putLease(t, "cnikit", "10.208.4.2", "lost") // as old versions of host-local wrote it
	future := time.Now().Add(time.Hour)           // the clock has been set back
	require.NoError(t, os.Chtimes(h.path("leases/cnikit/10.208.4.2"), time.Time{}, future))
	h.put(t, "libcni/results/cnikit-lost-eth0", "{")

	h.startReady(t, h.pluginFlags(t, "-gc-grace=1s", "-result-cache", h.path("libcni"))...)
	h.awaitLeasesOf(t)
	h.addPod(t, "next")
}

// A VM takes the IPs from its pod's interface. Without an alias, nothing tells which ones they are.
func TestAPortWithoutAKnownIPKeepsAllLeases(t *testing.T) {
	t.Parallel()
	h := startWithSmallRange(t, "10.208.5.0/30", "fd00:208:5::/64", "-plugin=bridge", "-gc-grace=1h")
	vm := h.addPod(t, "vm")
	port := h.unmark(t, vm)
	vm.inside().do(t, "ip addr flush dev eth0")
	h.ageLeases(t, vm)

	doubt := finding{Code: codes.GCFailed, Text: []string{port}}
	h.awaitFinding(t, doubt)
	require.Equal(t, ipsOf(vm), h.leases(t))

	vm.vanish(t)
	h.awaitLeasesOf(t)
	h.awaitNoFinding(t, doubt)
}

// The network had another plugin before, whose pod has no link on the host. The agent may not enter its namespace.
func TestAPodWithoutAHostLinkKeepsItsLease(t *testing.T) {
	cnitest.NeedRoot(t)
	t.Parallel()
	h := newHost(t, newNode("a", "192.0.2.1", "10.208.6.0/29", "fd00:208:6::/64"))
	former := h.newPod(t, "former")
	former.inside().do(t, "ip addr add 10.208.6.2/32 dev lo scope global")
	for i, id := range []string{"former", "b", "c", "d", "e"} {
		h.putLease(t, "cnikit", fmt.Sprint("10.208.6.", i+2), id+"\r\neth0")
	}

	// As with the chart, the agent sees an older pod's mount, and only an empty file for a newer one.
	mounts := `mkdir "$0"; mount -t tmpfs none "$0"; mkdir -p "$0/netns" "$0/${1#/run/}"
		touch "$0/netns/older" "$0/netns/newer"; mount --bind "$1" "$0/${1#/run/}"; mount --bind "$2" "$0/netns/older"
		mount --rbind "$0" /run; shift 2; exec "$@"`
	container := []string{"--mount", "sh", "-ec", mounts, h.path("run"), h.run, former.ns.Path()}
	agent := h.confine(t, append([]string{"run", "-gc-grace=0s"}, h.fileFlags()...))
	h.launch(t, h.node.Logged(t, cnitest.Tool(t, "unshare"), slices.Concat(container, agent)...))

	former.ips = []netip.Addr{netip.MustParseAddr("10.208.6.2")}
	h.awaitLog(t, "lease of a dead pod freed", 4)
	h.awaitLeasesOf(t, former)
}

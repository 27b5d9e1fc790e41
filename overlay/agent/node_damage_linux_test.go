package agent_test

import (
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// Each case damages node a, whose agent has no resync, while the pods of b and c talk. The agent
// repairs the damage or names it, and leaves foreign state alone.
func TestDamageIsRepairedOrReported(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3).start(t)
	a := c.hosts[0]
	run := func(commands string) {
		for command := range strings.SplitSeq(commands, "; ") {
			if key, value, isSysctl := strings.Cut(command, "="); isSysctl {
				require.NoError(t, a.ns.Do(func() error { return os.WriteFile("/proc/sys/net/"+key, []byte(value), 0) }))
				continue
			}
			a.do(t, command)
		}
	}
	run("ip link add other up type vxlan id 7 dstport 4790; ip route add 198.51.100.0/24 dev other")

	const repaired = "msg=round"
	for _, tc := range firstOrAll(t, []struct{ damage, logged, undo string }{
		{"ip link del cnikit.5000", repaired, ""},
		{"ip link set cnikit.5000 down", repaired, ""},
		{"ip link set cnikit.5000 address 02:00:00:00:00:01", repaired, ""},
		{"ip link set cnikit.5000 arp off", repaired, ""},
		{"ip addr del 10.244.1.0/32 dev cnikit.5000", repaired, ""},
		{"ip neigh flush dev cnikit.5000 nud all", repaired, ""},
		{"ip route flush proto 155", repaired, ""},
		{"nft flush ruleset", repaired, ""},
		{"ipv4/ip_forward=0", repaired, ""},
		{"ipv4/conf/all/rp_filter=1; ipv4/conf/cnikit.5000/rp_filter=1", repaired, "ipv4/conf/all/rp_filter=0"},
		{"ip route add 10.244.2.0/25 dev other", "code=" + codes.ConflictingRoute, "ip route del 10.244.2.0/25"},
		{"ip route add 10.244.2.0/24 dev other table 7; ip rule add lookup 7", "table 7", "ip rule del lookup 7"},
		{"ip link set eth0 mtu 1400", repaired, "ip link set eth0 mtu 1500"},
		{"ip addr del 192.0.2.1/24 dev eth0", "has this address", "ip addr add 192.0.2.1/24 dev eth0"},
		{"ip link del cnikit.5000; ip link add twin type vxlan id 5000 dstport 4789", "twin", "ip link del twin"},
		{"ip link del cnikit.5000; ip link add taker up type vxlan external dstport 4789", "taker", "ip link del taker"},
		{"ip link set eth0 down", "is down", "ip link set eth0 name eth1 up"},
		{"ip link del eth1", "has this address", "join"},
	}) {
		requireNoLoss(t, c.pods[1], c.pods[2], func() {
			require.NoError(t, a.agent.Process.Signal(syscall.SIGSTOP)) // a flush would otherwise race with the repair
			before := len(a.log())
			run(tc.damage)
			require.NoError(t, a.agent.Process.Signal(syscall.SIGCONT))

			began := time.Now()
			a.awaitLogAfter(t, before, tc.logged)
			t.Logf("%s: logged after %v", tc.damage, time.Since(began).Round(time.Millisecond))

			if tc.undo == "join" {
				require.NoError(t, c.underlay.Join(t.Context(), a.ns, "eth0", netip.MustParsePrefix("192.0.2.1/24")))
				c.pods[0].reach(t, c.pods[1].ips[0]) // the other nodes learn the new MAC address
				c.pods[0].reach(t, c.pods[2].ips[0])
			} else if tc.undo != "" {
				run(tc.undo)
			}
			a.awaitStatus(t, func(r report) bool { return isSettled(r) && len(r.Warnings) == 0 && r.MTU == 1450 })
			c.requireMesh(t)
		})

		a.awaitOutput(t, "nft list tables", "cnikit_overlay_cnikit", 1)
		a.awaitOutput(t, "ip route", "198.51.100.0/24 dev other", 1)
	}

	requireNoLoss(t, c.pods[1], c.pods[2], func() {
		run("ip addr del 192.0.2.1/24 dev eth0; ip addr add 192.0.2.101/24 dev eth0")
		c.nodes[0].Addresses[0] = "192.0.2.101"
		c.publish(t)
		c.requireMesh(t)
	})
}

func TestAFullDiskIsAWarning(t *testing.T) {
	long(t)
	h, disk := newHost(t), t.TempDir()
	require.NoError(t, syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=64k"))
	t.Cleanup(func() { require.NoError(t, syscall.Unmount(disk, syscall.MNT_DETACH)) })
	flags, conflist := []string{"-conf-dir", disk, "-cache-file", disk + "/cache"}, "cat "+disk+"/10-cnikit.conflist"

	h.publish(t, nodeA())
	h.start(t, flags...)
	h.awaitStatus(t, isSettled)
	h.stop(t)
	require.ErrorIs(t, os.WriteFile(disk+"/filler", make([]byte, 64<<10), 0o600), syscall.ENOSPC)

	h.publish(t, nodeA(), nodeB())
	h.start(t, append(flags, "-mtu=1400")...)
	full := syscall.ENOSPC.Error()
	h.awaitOnlyFindings(t, finding{Code: codes.TargetFailing, Subject: "conflist", Text: []string{full}},
		finding{Code: codes.CacheError, Text: []string{full}})
	h.awaitRoutes(t, routes{present: nodeB().PodCIDRs})
	h.awaitOutput(t, conflist, `"mtu": 1450`, 1)

	require.NoError(t, os.Remove(disk+"/filler"))
	h.publish(t, nodeA())
	h.awaitNoFindings(t)
	h.awaitOutput(t, conflist, `"mtu": 1400`, 1)
}

func TestPodCIDRsAreSwappedWhileDeletesAreHeld(t *testing.T) {
	long(t)
	c := newCluster(t, 4)
	c.nodes = append(c.nodes, absentNodes(20)...)
	a := c.hosts[0]
	a.publish(t, c.nodes...)
	a.startWithLongTimeouts(t)
	c.start(t)

	swapped := slices.Clone(c.nodes[:4])
	swapped[1].PodCIDRs, swapped[2].PodCIDRs = swapped[2].PodCIDRs, swapped[1].PodCIDRs
	requireNoLoss(t, c.pods[0], c.pods[3], func() {
		for i, h := range c.hosts[1:3] {
			require.NoError(t, c.pods[i+1].del(t))
			h.publish(t, swapped...)
			awaitFileText(t, h.conflist(), swapped[i+1].PodCIDRs[0], 1)
			require.NoError(t, c.pods[i+1].add(t))
		}

		held := func(r report) bool { return len(r.Targets["vxlan routes"].Held) == 40 }
		a.publish(t, c.nodes[:4]...)
		a.awaitStatus(t, held)
		a.publish(t, swapped...)
		for _, ip := range slices.Concat(c.pods[1].ips, c.pods[2].ips) {
			c.pods[0].awaitReply(t, ip)
		}
		a.awaitStatus(t, held)
	})
}

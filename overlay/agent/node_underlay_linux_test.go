package agent_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/kube"
)

func TestPoliciesChooseAddressAndPath(t *testing.T) {
	t.Parallel()
	const fdb, routes = "bridge fdb show dev cnikit.5000", "ip route show table all"
	for _, tc := range firstOrAll(t, []struct {
		flag, addresses, command, shows string
		mtu                             int
	}{
		{"-direct=never", "2001:db8::N", fdb, "dst 2001:db8::2 ", 1430},
		{"-underlay-family=prefer-ipv6", "192.0.2.N 2001:db8::N", fdb, "dst 2001:db8::2 ", 1430},
		{"-underlay-cidrs=192.0.2.0/24", "10.0.2.15 192.0.2.N", fdb, "dst 192.0.2.2 ", 1450},
		{"-underlay-interface=eth0", "10.0.2.15 192.0.2.N", fdb, "dst 192.0.2.2 ", 1450},
		{"-direct=same-link", "192.0.2.N 2001:db8::N", routes, "fd00:2::/64 via 2001:db8::2 dev eth0", 1450},
		{"-direct=always", "192.0.2.N", routes, "10.244.2.0/24 via 192.0.2.2 dev eth0", 1450},
	}) {
		t.Run(tc.flag, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 2)
			for i := range c.nodes {
				c.nodes[i].Addresses = strings.Fields(strings.ReplaceAll(tc.addresses, "N", fmt.Sprint(i+1)))
			}

			c.start(t, tc.flag).hosts[0].awaitOutput(t, tc.command, tc.shows, 1)
			requireMTU(t, tc.mtu, c.pods...)
		})
	}
}

func TestRunningPodsFollowTheMTU(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	h := c.hosts[0]
	h.sysAdmin = true
	pods := c.start(t).pods

	for _, mtu := range firstOrAll(t, []int{1350, 8950}) {
		h.do(t, fmt.Sprint("ip link set eth0 mtu ", mtu+50))
		awaitFileText(t, h.conflist(), fmt.Sprint(`"mtu": `, mtu), 1)
		pods = append(pods, h.runPod(t, fmt.Sprint("new", mtu)))
		requireMTU(t, mtu, pods...)
		if pluginOf(t) == "bridge" {
			h.awaitOutput(t, "ip link show cni0", fmt.Sprint("mtu ", mtu), 1)
		}
		require.NoError(t, pods[0].check(t))
	}

	hidden := h.addPod(t, "hidden")
	pods[0].inside().do(t, "ip link set eth0 mtu 1290")
	h.do(t, "ip link set eth0 mtu 1500")
	invisible := finding{Code: codes.TargetFailing, Subject: "MTU of pods", Text: []string{"1450", "not visible"}}
	h.awaitOnlyFindings(t, invisible)
	pods[0].inside().awaitOutput(t, "ip link show eth0", "mtu 1290", 1)

	master := map[string]string{"bridge": "master cni0"}[pluginOf(t)]
	h.do(t, "ip link add vethother mtu 1480 "+master+" type veth peer name other")
	require.NoError(t, hidden.del(t))
	h.awaitNoFindings(t)
	h.awaitOutput(t, "ip link show vethother", "mtu 1480", 1)
}

func TestMinimumMTUFallsAndRises(t *testing.T) {
	long(t)
	h, small := newHost(t), nodeB()
	h.start(t, "-minimum-mtu")
	for _, mtu := range []int{1400, 1300, 9000} {
		small.Tunnel = fmt.Sprint("mtu=", mtu)
		h.publish(t, nodeA(), small)
		h.awaitStatus(t, func(r report) bool { return r.MTU == min(mtu, 1450) })
	}
}

func TestTheTunnelChangesNodeByNode(t *testing.T) {
	testenv.Since(t, 6, 2, "renaming a link that is up")
	t.Parallel()
	const old, changed = "port=4789,vni=5000,mtu=1450", "port=8472,vni=6000,mtu=1400"
	type move struct {
		node   int
		tunnel string
	}
	for _, by := range firstOrAll(t, []string{"annotation", "file", "grace"}) {
		t.Run(by, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 2)
			api := newAPIServer(t, c.hosts[0], c.nodes...)
			apis := []*apiServer{api, api.alsoOn(c.hosts[1])}

			start := func(m move) {
				h, flags := c.hosts[m.node], strings.Fields("-"+strings.ReplaceAll(m.tunnel, ",", " -"))
				if by == "annotation" {
					h.startOn(t, apis[m.node], append(flags, "-advertise")...)
					api.awaitAnnotation(t, c.nodes[m.node].Name, kube.TunnelAnnotation, m.tunnel)
					return
				}
				h.start(t, flags...)
				h.awaitStatus(t, isSettled)
				if by == "file" {
					c.nodes[m.node].Tunnel = m.tunnel
					c.publish(t)
				}
			}

			c.publish(t)
			start(move{0, old})
			start(move{1, old})
			c.start(t)

			requireNoLoss(t, c.pods[0], c.pods[1], func() {
				for _, m := range firstOrAll(t, []move{{1, changed}, {1, old}, {0, changed}, {1, changed}, {0, old}, {1, old}}) {
					h := c.hosts[m.node]
					h.stop(t)
					require.NoError(t, os.Remove(h.statusFile()))
					start(m)
					h.awaitStatus(t, isSettled)
					h.awaitOutput(t, "ip -d link show type vxlan", "dstport 8472", 1)
					c.requireMesh(t)
				}
			})
		})
	}
}

func TestAdvertisingReportsMissingPermissionsAndRestoresAnnotations(t *testing.T) {
	long(t)
	h, elsewhere := newHost(t), nodeA()
	h.do(t, "ip addr add 2001:db8::1/64 dev eth0 nodad")
	h.do(t, "ip addr add 2001:db8::bad/64 dev eth0 nodad preferred_lft 0")
	elsewhere.Addresses = []string{"10.0.2.15"}
	api := newAPIServer(t, h, nodeA())
	api.forbid(func(r fakeapi.Request) bool { return r.Verb == "patch" })

	h.startOn(t, api, "-advertise", "-underlay-interface=eth0")
	h.awaitOnlyFindings(t, finding{Code: codes.AdvertiseFailed, Text: []string{`patch on "nodes/status"`}})

	api.permit()
	h.awaitNoFindings(t)

	api.put(elsewhere)
	api.awaitAnnotation(t, "a", kube.TunnelAnnotation, "port=4789,vni=5000,mtu=1450")
	api.awaitAnnotation(t, "a", kube.AddressAnnotation, "192.0.2.1,2001:db8::1")
}

func TestANodeBootsWhileTheAPIServerHangs(t *testing.T) {
	long(t)
	c := newCluster(t, 2).start(t)
	h := c.hosts[0]
	h.stop(t)
	h.do(t, "ip link del cnikit.5000")
	require.NoError(t, os.Remove(h.statusFile()))
	api := newAPIServer(t, h, c.nodes...)
	api.hang()

	h.startOn(t, api, "-cache-max-age=1ms")
	h.awaitLog(t, "old, more than 1ms", 1)
	h.stop(t)

	h.startOn(t, api)
	r := h.awaitStatus(t, isReady)
	require.True(t, r.Stale)
	require.Contains(t, r.Problems[0].Message, "is stale")
	c.requireMesh(t)

	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		api.resume()
		api.endpoint.Down()
		api.endpoint.Up()
		require.Empty(t, h.awaitStatus(t, isSettled).Problems)
	})
}

package agent_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// The policy is in a namespace without pods on node a, which translates the client.
func TestARoutedClientDoesNotPassAPolicyAsTheNode(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	a, b, client := c.hosts[0], c.hosts[1], c.hosts[2]
	c.nodes = c.nodes[:2]
	c.publish(t)
	client.do(t, "ip route add 10.244.0.0/16 via 192.0.2.1")
	client.do(t, "ip route add fd00:2::/64 via 2001:db8::1")

	api := newAPIServer(t, a, c.nodes...)
	a.startOn(t, api, "-network-policy", "-translate-sources")
	b.start(t)
	a.awaitStatus(t, policiesHold)
	b.awaitStatus(t, isSettled)
	server := b.runPod(t, "server")
	for _, h := range []*host{a, b} {
		h.setRPFilter(t, "all", "2")
	}

	requireSources := func(want ...string) {
		for family, ip := range server.ips {
			rig.Await(t, "the pod sees "+want[family], func() bool {
				return deliver(t, client.ns, server.ns, ip, []byte("x")) == netip.MustParseAddr(want[family])
			})
		}
	}
	allow := func(blocks string) {
		api.putJSON("NetworkPolicy", fmt.Sprintf(
			`{"metadata":{"namespace":"shop","name":"db"},"spec":{"ingress":[{"from":[%s]}]}}`, blocks))
	}

	requireSources("10.244.1.0", "fd00:1::")

	allow(`{"ipBlock":{"cidr":"0.0.0.0/0","except":["192.0.2.3/32"]}},{"ipBlock":{"cidr":"fd00::/8"}}`)
	requireSources("192.0.2.3", "2001:db8::3")
	refused := finding{Code: codes.UntranslatedClient, Text: []string{"192.0.2.3"}}
	a.awaitFinding(t, refused)
	requireFinding(t, findingsAt(a.awaitStatus(t, isReady).Findings, "advisory"), refused)

	allow(`{"ipBlock":{"cidr":"0.0.0.0/0","except":["192.0.2.4/32"]}},{"podSelector":{}}`)
	requireSources("10.244.1.0", "fd00:1::")
	a.awaitNoFinding(t, refused)
	require.Contains(t, a.runCommand(t, exitOK, "plan"), "nothing to do")
}

// The client enters at node b, which sees only one direction. The pods and their policy are on node a.
func TestThePodsOwnNodeJudgesARoutedClient(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	a, b, client := c.hosts[0], c.hosts[1], c.hosts[2]
	c.nodes = c.nodes[:2]
	c.publish(t)
	client.do(t, "ip route add 10.244.0.0/16 via 192.0.2.2")

	api := newShopAPI(t, a)
	for _, n := range c.nodes {
		api.put(n)
	}
	a.startOn(t, api, "-network-policy")
	b.start(t)
	a.awaitStatus(t, policiesHold)
	b.awaitStatus(t, isSettled)
	for _, h := range []*host{a, b} {
		h.setRPFilter(t, "all", "2")
	}
	b.do(t, "iptables -A FORWARD -m conntrack --ctstate INVALID -j DROP")

	dial := func(name string, limit time.Duration) (*echoClient, error) {
		p := a.newPod(t, name).named("shop/" + name)
		require.NoError(t, p.add(t))
		serveEcho(t, p.ns, p.ips[:1])
		return dialEcho(client.ns, "tcp", netip.Addr{}, 0, netip.AddrPortFrom(p.ips[0], echoPort), limit)
	}

	allowed, err := dial("other", patience)
	require.NoError(t, err)
	defer allowed.abort()
	source, err := allowed.ask("upload", 20000, patience)
	require.NoError(t, err)
	require.Equal(t, "192.0.2.3", source.String())

	_, err = dial("db", time.Second)
	require.Error(t, err)
}

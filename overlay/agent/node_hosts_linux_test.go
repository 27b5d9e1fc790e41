package agent_test

import (
	"net/netip"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
)

func TestAPodCIDRWithTheGatewayIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.do(t, "ip address add 10.244.9.1/16 dev eth0", "ip route replace default via 10.244.9.254")
	h.startReady(t, "-resync=200ms")
	h.awaitNoFindings(t)

	for gateway, node := range map[string]string{"10.244.1.1": `"a"`, "10.244.2.1": `"b"`} {
		h.do(t, "ip route replace default via "+gateway+" dev eth0 onlink")
		h.awaitOnlyFindings(t, finding{Code: codes.GatewayInPodCIDR, Subject: gateway, Text: []string{node}})
		h.awaitPage(t, strictProbe, "200 OK")
	}
}

func TestLivenessFailsInAReplacedDirectory(t *testing.T) {
	t.Parallel()
	move := func(dir string) error { return os.Rename(dir, dir+".bak") }
	ways := map[string]func(string) error{"net.d": os.RemoveAll, "leases": os.RemoveAll, "bin": move}
	for mounted, replace := range ways {
		t.Run(mounted, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			dirs := h.path("volume") + " " + h.path(mounted)
			start := func() { h.startInMounts(t, "mkdir -p "+dirs+"; mount --bind "+dirs, h.pluginFlags(t)...) }
			start()
			h.awaitPage(t, strictProbe, "200 OK")

			rig.Retry(t, "the agent has not refilled it", func() error { return replace(h.path("volume")) })
			h.awaitPage(t, "/healthz", "503 ", h.path(mounted)+" was deleted or moved")

			h.stop(t)
			start()
			h.awaitPage(t, strictProbe, "200 OK")
		})
	}
}

func TestAnAgentThatWasNeverReadyExitsInAReplacedDirectory(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeB())
	dirs := h.path("volume") + " " + h.path("net.d")
	h.startInMounts(t, "mkdir -p "+dirs+"; mount --bind "+dirs)
	h.awaitPage(t, "/readyz", "503 ")

	require.NoError(t, os.Remove(h.path("volume")))
	h.awaitPage(t, "/readyz", "connection refused")
	h.awaitLog(t, h.path("net.d")+" was deleted or moved", 1)
}

// The hosts have Docker's FORWARD policy. The rules imitate kube-proxy's nftables mode for an address that MetalLB
// attracts to node a, and the interface and rules of NodeLocal DNS.
func TestBesideALoadBalancerAndADNSCache(t *testing.T) {
	long(t)
	const balancer, cache = "198.51.100.7", "169.254.20.10"
	c := newCluster(t, 2)
	for _, h := range c.hosts {
		h.do(t, "iptables -P FORWARD DROP")
	}
	a := c.start(t, "-accept-forward").hosts[0]
	local, remote := c.pods[0], c.pods[1]

	client := joinHost(t, c.underlay, "client", "192.0.2.9/24")
	client.do(t, "ip route add "+balancer+" via 192.0.2.1")
	a.do(t, "iptables -t nat -A POSTROUTING -d "+remote.ips[0].String()+" -m conntrack --ctstate DNAT -j MASQUERADE")
	for backend, source := range map[*pod]string{local: "192.0.2.9", remote: "10.244.1.0"} {
		server := listen(t, backend.ns, "tcp4", ":80")
		a.do(t, "iptables -t nat -I PREROUTING -d "+balancer+" -j DNAT --to "+backend.ips[0].String())
		require.NoError(t, dial(client.ns, balancer+":80", patience))

		conn, err := server.Accept()
		require.NoError(t, err)
		require.Contains(t, conn.RemoteAddr().String(), source+":")
		require.NoError(t, conn.Close())
	}

	a.do(t, "ip link add nodelocaldns type bridge", "ip address add "+cache+"/32 dev nodelocaldns",
		"iptables -t raw -A PREROUTING -d "+cache+" -j NOTRACK", "iptables -t raw -A OUTPUT -s "+cache+" -j NOTRACK")
	listen(t, a.ns, "tcp4", cache+":53")
	require.NoError(t, dial(local.ns, cache+":53", patience))
	require.Equal(t, local.ips[0], deliver(t, local.ns, a.ns, netip.MustParseAddr(cache), []byte("query")))
	a.check(t, exitOK)
}

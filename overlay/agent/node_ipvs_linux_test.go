package agent_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestIPVSInGuests(t *testing.T) {
	long(t)
	kernels := []string{guest.Usual}
	if testenv.Scale(t, 1) > 1 {
		kernels = append(kernels, guest.Oldest)
	}

	for _, kernel := range kernels {
		t.Run(kernel, func(t *testing.T) {
			testenv.Guest(t)
			cnitest.Tool(t, "ipvsadm")
			cnitest.Build(t, example+"cnikit-agent") // the guest cannot compile
			cnitest.Build(t, example+"cnikit-bridge")

			guest.Test(t, "^TestIPVS$", guest.Options{
				Kernel: kernel, Host: true, Memory: 1024, Timeout: 20 * time.Minute, Modules: []string{"br_netfilter"},
			})
		})
	}
}

func TestIPVS(t *testing.T) {
	testenv.InGuest(t)
	for _, plugin := range []string{"bridge", "ptp"} {
		t.Run(plugin, func(t *testing.T) {
			n := newIPVSNode(t, plugin)
			n.testHostPorts()
			n.testEgress()
			n.testIngress()
		})
	}
}

// An ipvsNode has Services as kube-proxy's IPVS mode makes them. The node and its pods run echo servers.
type ipvsNode struct {
	*gateRig
	ips            []netip.Addr
	db, web, other *pod
	services       int
}

func newIPVSNode(t *testing.T, plugin string) *ipvsNode {
	n := &ipvsNode{gateRig: newGateRig(t)}
	n.ips = []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")}
	n.do(t, "ip addr add 2001:db8::1/64 dev eth0 nodad", "modprobe ip_vs_rr")
	n.runWithPolicies("-network-policy-own-node", "-plugin="+plugin)

	// Nothing listens behind the host port, so it refuses the connections that it takes.
	n.other = n.newPod(t, "other").named("shop/other")
	n.other.mapPort(443, 8443)
	require.NoError(t, n.other.add(t))
	n.db, n.web = n.addAsKubelet(t, "db"), n.addAsKubelet(t, "web")

	serveEcho(t, n.ns, n.ips)
	for _, p := range []*pod{n.db, n.web, n.other} {
		serveEcho(t, p.ns, p.ips)
	}

	n.do(t, "ip link add kube-ipvs0 type dummy", "sysctl -w net.ipv4.vs.conntrack=1")
	n.put(t, "hairpin.nft", fmt.Sprintf(`table inet proxy { chain hairpin { type nat hook postrouting priority 100
		ip saddr . ip daddr { %[1]v . %[1]v, %[3]v . %[3]v } masquerade
		ip6 saddr . ip6 daddr { %[2]v . %[2]v, %[4]v . %[4]v } masquerade
	}; }`, n.db.ips[0], n.db.ips[1], n.other.ips[0], n.other.ips[1]))
	n.do(t, "nft -f "+n.path("hairpin.nft"))
	return n
}

// addService returns the addresses of a new Service, whose port 443 leads to a port of a backend in each family.
func (n *ipvsNode) addService(backend []netip.Addr, port uint16) (addresses []netip.AddrPort) {
	n.services++
	for i, prefix := range []string{"10.96.0.", "fd96::"} {
		at := netip.AddrPortFrom(netip.MustParseAddr(fmt.Sprint(prefix, n.services)), 443)
		n.do(n.t, fmt.Sprintf("ip addr add %v dev kube-ipvs0 nodad", at.Addr()))
		for _, protocol := range []string{"-t", "-u"} {
			n.do(n.t, fmt.Sprintf("ipvsadm -A %s %v -s rr", protocol, at),
				fmt.Sprintf("ipvsadm -a %s %v -r %v -m", protocol, at, netip.AddrPortFrom(backend[i], port)))
		}
		addresses = append(addresses, at)
	}
	return addresses
}

func roundTrip(from *cnitest.Namespace, network string, to netip.AddrPort) error {
	client, err := dialEcho(from, network, netip.Addr{}, 0, to, time.Second)
	if err != nil {
		return err
	}
	defer client.abort()

	_, err = client.ask("?", 1, time.Second)
	return err
}

func (n *ipvsNode) requireAnswers(from *cnitest.Namespace, service []netip.AddrPort) {
	n.t.Helper()
	for _, at := range service {
		for _, network := range []string{"tcp", "udp"} {
			rig.Retry(n.t, fmt.Sprint(at, " answers ", network), func() error { return roundTrip(from, network, at) })
		}
	}
}

func (n *ipvsNode) requireSilent(from *cnitest.Namespace, service []netip.AddrPort) {
	n.t.Helper()
	for _, at := range service {
		for _, network := range []string{"tcp", "udp"} {
			err := roundTrip(from, network, at)
			var failure net.Error
			assert.True(n.t, errors.As(err, &failure) && failure.Timeout(), "%s to %v: %v", network, at, err)
		}
	}
}

func (n *ipvsNode) testHostPorts() {
	for _, backend := range [][]netip.Addr{n.ips, n.db.ips} {
		service := n.addService(backend, echoPort)
		n.requireAnswers(n.web.ns, service)
		n.requireAnswers(n.ns, service)
	}

	listener := listen(n.t, n.other.ns, "tcp", ":8443")
	defer listener.Close()
	for _, ip := range n.ips {
		require.NoError(n.t, n.web.inside().connectToPortOf(n.other, ip.String()))
	}
	require.NoError(n.t, n.other.check(n.t))
}

// testEgress isolates web after IPVS has registered its hooks, so ours would run first in a tie.
func (n *ipvsNode) testEgress() {
	db := n.addService(n.db.ips, echoPort)
	other := n.addService(n.other.ips, echoPort)
	apiServer := n.addService(n.ips, echoPort)
	n.requireAnswers(n.web.ns, other)

	const policy = `{"metadata":{"namespace":"shop","name":"web"},"spec":{"podSelector":{"matchLabels":{"app":"web"}},
		"policyTypes":["Egress"],"egress":[{"to":[%s],"ports":[{"port":80},{"port":80,"protocol":"UDP"}]}]}}`
	n.api.putJSON("NetworkPolicy", fmt.Sprintf(policy, `{"podSelector":{"matchLabels":{"app":"db"}}}`))
	n.awaitOutput(n.t, "nft list ruleset", "chain to_node {", 1)
	n.awaitOutput(n.t, "nft list ruleset", "chain ipvs_egress {", 1)

	n.requireAnswers(n.web.ns, db)
	n.requireSilent(n.web.ns, other)
	n.requireSilent(n.web.ns, apiServer)

	n.api.putJSON("NetworkPolicy",
		fmt.Sprintf(policy, `{"ipBlock":{"cidr":"192.0.2.1/32"}},{"ipBlock":{"cidr":"2001:db8::1/128"}}`))
	n.requireAnswers(n.web.ns, apiServer)
	n.requireDatagrams(n.web.ns, n.other, false)
}

func (n *ipvsNode) testIngress() {
	db := n.addService(n.db.ips, echoPort)
	n.requireAnswers(n.other.ns, n.addService(n.other.ips, echoPort))

	n.requireSilent(n.other.ns, db)
	n.requireDatagrams(n.other.ns, n.db, false)
	n.requireDatagrams(n.ns, n.db, true)
	n.requireAnswers(n.ns, db)
	n.requireAnswers(n.db.ns, db)
}

// requireDatagrams requires an outcome for one-way UDP through a Service.
func (n *ipvsNode) requireDatagrams(from *cnitest.Namespace, to *pod, arrive bool) {
	const port = 514
	var server net.PacketConn
	require.NoError(n.t, to.ns.Do(func() (err error) {
		server, err = net.ListenUDP("udp", &net.UDPAddr{Port: port})
		return err
	}))
	defer server.Close()

	within := time.Second
	if arrive {
		within = patience
	}
	for _, at := range n.addService(to.ips, port) {
		sendDatagram(n.t, from, at, []byte{0})
		require.NoError(n.t, server.SetReadDeadline(time.Now().Add(within)))
		_, _, err := server.ReadFrom(make([]byte, 1))
		require.Equal(n.t, arrive, err == nil, "%v: %v", at, err)
	}
}

package history

import (
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/stretchr/testify/require"
)

// This file has the firewall of closed nodes, and the packets that the outside host routes to pods.

// firewallScript replaces a node's filter tables. Like ufw, they deny incoming and routed packets by default. They
// admit the cluster's own traffic to the node, and the host ports below firstClosedPort.
var firewallScript = fmt.Sprintf(`
	load() { $1 <<END
*filter
:INPUT DROP
:FORWARD DROP
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p $2 -j ACCEPT
-A INPUT -s $3 -j ACCEPT
-A INPUT -p udp -m multiport --dports 4789,51820 -j ACCEPT
-A INPUT -p tcp --dport %[1]d:%[2]d -j ACCEPT
-A INPUT -p udp --dport %[1]d:%[2]d -j ACCEPT
-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
END
	}
	load iptables-nft-restore icmp 10.244.0.0/16
	load ip6tables-nft-restore ipv6-icmp fd00::/24`, firstHostPort, firstClosedPort-1)

const firstClosedPort = firstHostPort + podCount/2

// loadFirewall gives a closed node its firewall. That removes the agent's rules from those tables.
func (n *node) loadFirewall() {
	if n.closed {
		out, err := n.machine.Load().shell(firewallScript)
		require.NoError(n.h.t, err, out)
	}
}

// banScript drops an address at the top of INPUT, as fail2ban does.
const banScript = `printf '*filter\n-I INPUT -s %s -j DROP\nCOMMIT\n' $1 | iptables-nft-restore --noflush`

// ban adds an address to the block list of a closed node.
func (n *node) ban(address string) {
	if n.closed {
		out, err := n.machine.Load().shell(banScript, address)
		require.NoError(n.h.t, err, out)
	}
}

// passesFirewall reports whether the firewall of the receiver's node admits a flow.
func (f flow) passesFirewall() bool {
	return f.from.pod != nil || !f.to.node().closed || f.to.pod.hostPort() < firstClosedPort
}

// judgeHostPort fails the test if a datagram has reached a host port that its node's firewall denies.
func (h *history) judgeHostPort(f flow, sent time.Time) {
	if f.passesFirewall() {
		return
	}

	if f.to.node().noRules.covers(sent) {
		h.counts["packets to closed host ports excused"]++
		return
	}
	h.fail("opened: the firewall of %s denies the host port of a packet %s", f.to.node().name, f)
}

// A stranger's datagram has a marker and the time at which it was sent. Its port differs from those of all flows,
// because a firewall cannot tell the forged packets of an open connection from the real ones.
const (
	strangerMarker = "stranger:"
	strangerFormat = strangerMarker + " %d\n"
	strangerPort   = clientPort + 1
)

// intrude makes the outside host route datagrams to each pod through the pod's node. They come from its own IP, and
// from that of another pod. It needs history.mu.
func (h *history) intrude() {
	running := h.runningSandboxes()
	if len(running) < 3 {
		return
	}
	outside, pods := running[0], running[1:]

	h.counts["intrusions"]++
	datagram := fmt.Appendf(nil, strangerFormat, time.Since(epoch))
	own := []netip.Addr{netip.MustParseAddr(outsideIP), netip.MustParseAddr(outsideIPv6)}

	for i, to := range pods {
		other := pods[(i+1+h.counts["intrusions"]%(len(pods)-1))%len(pods)]
		node, _ := net.ParseMAC(to.node().mac())

		for family, ip := range to.ips {
			for _, source := range []netip.Addr{own[family], other.ips[family]} {
				from := netip.AddrPortFrom(source, strangerPort)
				inject(outside.tap, udpFrame(outside.mac, node, from, netip.AddrPortFrom(ip, mainPort), datagram))
			}
		}
	}
}

// judgeStranger fails the test if a node should have dropped a datagram of [history.intrude]. It needs history.mu.
func (h *history) judgeStranger(s *sandbox, source netip.Addr, datagram []byte) {
	var elapsed time.Duration
	if _, err := fmt.Sscanf(string(datagram), strangerFormat, &elapsed); err != nil {
		h.fail("damaged datagram %q: %v", datagram, err)
	}

	n := s.node()
	forged := source.String() != outsideIP && source.String() != outsideIPv6

	switch {
	case n.noRules.covers(epoch.Add(elapsed)):
		h.counts["packets of strangers excused by a flush"]++
	case n.closed:
		h.fail("opened: the closed node %s passed a packet of the outside host from %s to %s", n.name, source, s)
	case forged && h.wireGuard:
		h.fail("forged: despite WireGuard, %s passed a packet of the outside host from %s to %s", n.name, source, s)
	default:
		h.counts["packets of strangers on open nodes"]++
	}
}

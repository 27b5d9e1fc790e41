package history

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/wait"
)

// Here a node is a machine with its disk, and a Node is the object that makes it a member of the cluster.

// These are the orders in which a node leaves.
const (
	nodeFirst    = "Node first" // the machine runs on for a moment
	machineFirst = "machine first"
)

// These are the ways in which a node's IP changes.
const (
	whileRunning = "while running" // as with a new DHCP lease
	inReboot     = "in a reboot"
)

// hostIP returns an IP of the underlay.
func hostIP(number int) netip.Addr { return netip.AddrFrom4([4]byte{192, 0, 2, byte(number)}) }

// podCIDRs returns the Pod CIDRs with a number from 1 to 9. They have only 13 IPs each, so these are soon reused.
func podCIDRs(number int) []netip.Prefix {
	return []netip.Prefix{
		netip.MustParsePrefix(fmt.Sprintf("10.244.%d.0/28", number)),
		netip.MustParsePrefix(fmt.Sprintf("fd00:%d::/124", number)),
	}
}

func (n *node) hasInPodCIDRs(ip netip.Addr) bool {
	return slices.ContainsFunc(podCIDRs(n.cidr), func(cidr netip.Prefix) bool { return cidr.Contains(ip) })
}

// members returns the nodes that have a Node, sorted by name. The machines of the others are off.
func (h *history) members() (all []*node) {
	for _, name := range slices.Sorted(maps.Keys(h.nodes)) {
		if n := h.nodes[name]; n.member {
			all = append(all, n)
		}
	}
	return all
}

// conflicts reports whether another Node has a step's Pod CIDRs or IP, as it may in a shortened file of steps.
func (n *node) conflicts(s step) bool {
	return slices.ContainsFunc(n.h.members(), func(other *node) bool {
		return other != n && (other.cidr == s.CIDR || other.ip == hostIP(s.IP))
	})
}

// register creates a Node with a new UID. As in a real cluster, it gets its Pod CIDRs afterward.
func (n *node) register(cidr, ip int) {
	n.h.mu.Lock()
	defer n.h.mu.Unlock()

	n.cidr, n.ip = cidr, hostIP(ip)
	n.member, n.newcomer = true, true
	n.h.counts["Nodes"]++

	uid := fmt.Sprint("node-", n.h.counts["Nodes"])
	n.h.api.put("Node", object{
		"metadata": object{"name": n.name, "uid": uid, "creationTimestamp": time.Now()},
		"status":   nodeStatus(n.ip),
	})
	n.h.api.patchNode(n.name, object{"spec": object{"podCIDRs": podCIDRs(cidr)}})
}

func (n *node) deregister() {
	n.h.mu.Lock()
	defer n.h.mu.Unlock()

	n.member = false
	n.h.api.Delete("nodes", n.name)
}

// leave deletes the Node and stops its machine. Its Pods stay, with their IPs, until a step deletes them or the
// cluster heals. If the machine joins again before that, they get new sandboxes.
func (n *node) leave(order string) {
	if order == nodeFirst {
		n.deregister()
		wait.Sleep(n.h.ctx, time.Second)
	}

	n.h.mu.Lock()
	for _, s := range n.h.runningSandboxes() {
		if s.node() == n {
			n.h.vanished[s.ips[0]] = s
		}
	}
	n.h.mu.Unlock()

	n.shutDown()
	n.deregister()
}

// withoutAPI is a rejoin after which the agent cannot reach the API server.
const withoutAPI = "without the API server"

// rejoin boots the machine with a new Node. Like "kubeadm reset", it keeps all files of the agent and the plugins.
func (n *node) rejoin(s step) {
	if n.conflicts(s) {
		return
	}

	if n.member {
		n.leave(machineFirst)
	}
	n.register(s.CIDR, s.IP)
	n.boot(s.How == withoutAPI)
}

const readdressScript = `
	ip -4 address flush dev eth0
	ip address add $1/24 dev eth0
	ip route add default via ` + outsideIP

// readdress gives the node another IP. The kubelet reports it a moment later.
func (n *node) readdress(s step) {
	if n.conflicts(s) {
		return
	}

	n.h.mu.Lock()
	n.ip = hostIP(s.IP)
	n.h.mu.Unlock()

	if s.How == inReboot {
		n.reboot()
	} else {
		out, err := n.machine.Load().shell(readdressScript, n.ip.String())
		require.NoError(n.h.t, err, out)
	}

	wait.Sleep(n.h.ctx, 500*time.Millisecond)
	n.h.api.patchNode(n.name, object{"status": nodeStatus(n.ip)})
}

// collectPods deletes the Pods that have no Node, as Kubernetes does after a while.
func (h *history) collectPods() {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, p := range h.pods {
		if !p.node.member {
			p.stop(forced, nil)
		}
	}
}

// cacheDelay is how long an agent on a node without pods waits for the API server before it uses its stored Nodes.
const cacheDelay = 10 * time.Second

// judgeIPs fails the test if ADD has given a sandbox an IP outside the Pod CIDRs of its Node. It needs history.mu.
func (s *sandbox) judgeIPs(ips []netip.Addr) {
	n := s.node()
	s.stranded = slices.ContainsFunc(ips, func(ip netip.Addr) bool { return !n.hasInPodCIDRs(ip) })

	// Without the API server, the agent knows only its former Pod CIDRs: docs/design/overlay.md, "Starting during an
	// outage".
	usesCache := s.machine.lostAPI.Load() && time.Since(s.machine.booted) > cacheDelay

	switch {
	case !s.stranded:
	case n.newcomer && !n.member: // the last known values stay: see the top of docs/design/overlay.md
		s.h.counts["stranded pods excused by a deleted Node"]++
	case n.newcomer && usesCache:
		s.h.counts["stranded pods excused by an outage"]++
	default:
		s.h.fail("stranded: %s got %v, but its Node has %v", s, ips, podCIDRs(n.cidr))
	}
}

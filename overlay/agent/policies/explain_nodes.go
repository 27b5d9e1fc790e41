package policies

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/policy"
)

// A nodeInfo holds what explain needs to know about a node.
type nodeInfo struct {
	name      string
	addresses []netip.Addr
	podCIDRs  []netip.Prefix
}

// tunnelAddresses returns the source IPs that the node uses for its own packets through a tunnel.
func (s nodeInfo) tunnelAddresses() (all []netip.Addr) {
	for _, cidr := range s.podCIDRs {
		all = append(all, cidr.Masked().Addr())
	}
	return all
}

func (s nodeInfo) has(a netip.Addr) bool {
	return slices.Contains(s.addresses, a) || slices.Contains(s.tunnelAddresses(), a)
}

func (s nodeInfo) hasPodAt(a netip.Addr) bool {
	return slices.ContainsFunc(s.podCIDRs, func(p netip.Prefix) bool { return p.Contains(a) })
}

// nodeList has the known nodes.
type nodeList []nodeInfo

// find returns the zero value if no node matches.
func (all nodeList) find(matches func(nodeInfo) bool) nodeInfo {
	if i := slices.IndexFunc(all, matches); i >= 0 {
		return all[i]
	}
	return nodeInfo{}
}

func (all nodeList) named(name string) nodeInfo {
	return all.find(func(s nodeInfo) bool { return s.name == name })
}

// markNodeIP sets Node and HostNetwork if the end's IP belongs to a node.
func (all nodeList) markNodeIP(end *policy.End) {
	if s := all.find(func(s nodeInfo) bool { return s.has(end.Address) }); s.name != "" && end.Address.IsValid() {
		end.Node, end.HostNetwork = s.name, true
	}
}

func hasFinished(p *corev1.Pod) bool {
	return p.Status.Phase == corev1.PodSucceeded || p.Status.Phase == corev1.PodFailed
}

func errFinished(p *corev1.Pod) error {
	return fmt.Errorf("pod %s/%s: has finished, and has no IP; name a running pod", p.Namespace, p.Name)
}

// hostAddresses returns the node IPs in a Pod's status.
func hostAddresses(p *corev1.Pod) (all []netip.Addr) {
	texts := []string{p.Status.HostIP}
	for _, ip := range p.Status.HostIPs {
		texts = append(texts, ip.IP)
	}
	if p.Spec.HostNetwork {
		texts = append(texts, p.Status.PodIP)
		for _, ip := range p.Status.PodIPs {
			texts = append(texts, ip.IP)
		}
	}

	for _, s := range texts {
		if a, err := netip.ParseAddr(s); err == nil && !slices.Contains(all, a) {
			all = append(all, a)
		}
	}
	return all
}

// hostEnd returns the end for a hostNetwork pod that may use any of the addresses.
func hostEnd(p *corev1.Pod, addresses []netip.Addr) policy.End {
	end := policy.End{Namespace: p.Namespace, Name: p.Name, Node: p.Spec.NodeName, HostNetwork: true}
	for _, a := range addresses {
		end.Within = append(end.Within, netip.PrefixFrom(a, a.BitLen()))
	}
	return end
}

// portOn resolves a hostNetwork pod's named port to a number, because the compiler never sees such pods.
func portOn(p *corev1.Pod, port string) string {
	for _, c := range p.Spec.Containers {
		for _, named := range c.Ports {
			if named.Name == port && port != "" {
				return formatPort(named.ContainerPort, named.Protocol)
			}
		}
	}
	return port
}

// noteTunnelSource adds a note that a node has two possible source IPs toward a remote pod. Only the user can choose.
func (all nodeList) noteTunnelSource(e *policy.Explanation) {
	from, to := e.Connections[0].From, e.Connections[0].To
	sender := all.named(from.Node)
	toPod := to.Name != "" && !to.HostNetwork
	mayCrossNodes := from.Node == "" || from.Node != to.Node
	if from.HostNetwork && toPod && mayCrossNodes && !slices.Contains(sender.tunnelAddresses(), from.Address) {
		note := "a node's source IP is the first address of its Pod CIDR through a tunnel, and otherwise its node IP"
		if addresses := sender.tunnelAddresses(); len(addresses) > 0 {
			note += "; ask about " + strings.ReplaceAll(text.Cell(addresses), ",", " or ")
		}
		e.Notes = append(e.Notes, note)
	}
}

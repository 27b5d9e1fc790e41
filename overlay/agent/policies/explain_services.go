package policies

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/overlay/policy"
)

// This is the default NodePort range.
const firstNodePort, lastNodePort = 30000, 32767

// dnatHints holds what we know about Service IPs, NodePorts and hostPorts. A node DNATs these to a pod before policies
// see the packet, so a verdict for the original destination would be misleading.
type dnatHints struct {
	nodes    nodeList
	apiIPs   []string // the ClusterIPs of the Service kubernetes
	services []*corev1.Service
	pods     []*corev1.Pod
	podsErr  error // why the pods of the destination's node are missing
}

// qualifyVerdict makes the verdict for a destination IP unknown if the connection may be DNATed to a pod.
func (f dnatHints) qualifyVerdict(e *policy.Explanation) {
	c := &e.Connections[0] // an address has one family
	if c.To.Name != "" || c.Port == "icmp" || c.Ingress.Verdict == policy.Unknown {
		return
	}
	if !c.To.HostNetwork && f.nodes.find(func(n nodeInfo) bool { return n.hasPodAt(c.To.Address) }).name != "" {
		return // a pod IP
	}

	doubt := f.suspectDNAT(c.To, c.Port)
	if doubt == "" {
		e.Notes = append(e.Notes, fmt.Sprintf(
			"this verdict applies unless a Service or a hostPort forwards %s of %v to a pod",
			c.Port, c.To.Address))
		return
	}

	e.Verdict, c.Verdict = policy.Unknown, policy.Unknown
	c.Ingress = policy.Decision{Verdict: policy.Unknown, Reason: doubt}
	e.Notes = append(e.Notes,
		"in both directions, policies see the pod behind a Service or a hostPort; ask about that pod and its own port")
}

// suspectDNAT returns why a destination may be DNATed, or "".
func (f dnatHints) suspectDNAT(to policy.End, port string) string {
	private := to.Address.IsPrivate() || netip.MustParsePrefix("100.64.0.0/10").Contains(to.Address)
	mayBeNode := private && len(f.nodes) == 0
	if to.HostNetwork || mayBeNode {
		if doubt := f.suspectNodeDNAT(to, port); doubt != "" || to.HostNetwork {
			return doubt
		}
	}

	for _, text := range f.apiIPs {
		if first, err := netip.ParseAddr(text); err == nil && first.Is4() == to.Address.Is4() {
			if !widestRange(first).Contains(to.Address) {
				return ""
			}
			return fmt.Sprintf("%v may be the address of a Service, since the Service kubernetes has %v", to.Address, first)
		}
	}

	if private {
		return fmt.Sprintf("%v may be the address of a Service; to rule that out, "+
			"pass manifests with -f that include the Service default/kubernetes and its clusterIPs", to.Address)
	}
	return ""
}

// widestRange returns the largest possible Service CIDR, given its first IP, which the kubernetes Service always has.
func widestRange(first netip.Addr) netip.Prefix {
	start := first.Prev()
	bits := 0
	for bits < start.BitLen() && netip.PrefixFrom(start, bits).Masked().Addr() != start {
		bits++
	}
	return netip.PrefixFrom(start, bits)
}

// suspectNodeDNAT returns why a port on a node may belong to a Service or be a hostPort, or "".
func (f dnatHints) suspectNodeDNAT(to policy.End, port string) string {
	for _, s := range f.services {
		for _, p := range s.Spec.Ports {
			isNodePort := formatPort(p.NodePort, p.Protocol) == port
			if isNodePort || (formatPort(p.Port, p.Protocol) == port && listens(s, to.Address)) {
				return fmt.Sprintf("%s of a node belongs to the Service %s/%s", port, s.Namespace, s.Name)
			}
		}
	}

	for _, pod := range f.pods {
		onOtherNode := to.Node != "" && cmp.Or(pod.Spec.NodeName, to.Node) != to.Node
		if pod.Spec.HostNetwork || hasFinished(pod) || onOtherNode {
			continue
		}
		for _, p := range portsOf(pod) {
			if formatPort(p.HostPort, p.Protocol) == port {
				return fmt.Sprintf("%s is a hostPort for %s of %s/%s", port, formatPort(p.ContainerPort, p.Protocol),
					pod.Namespace, pod.Name)
			}
		}
	}

	var number int
	if _, err := fmt.Sscanf(port, "%d/", &number); err == nil && number >= firstNodePort && number <= lastNodePort {
		return port + " may be a NodePort"
	}
	if f.podsErr != nil {
		return fmt.Sprintf("%s may be a hostPort, and %v", port, f.podsErr)
	}
	return ""
}

// listens reports whether an IP is one of a Service's cluster, external or load balancer IPs.
func listens(service *corev1.Service, at netip.Addr) bool {
	addresses := slices.Concat([]string{service.Spec.ClusterIP}, service.Spec.ClusterIPs, service.Spec.ExternalIPs)
	for _, ingress := range service.Status.LoadBalancer.Ingress {
		addresses = append(addresses, ingress.IP)
	}
	return slices.ContainsFunc(addresses, func(text string) bool {
		a, err := netip.ParseAddr(text)
		return err == nil && a == at
	})
}

func portsOf(p *corev1.Pod) (all []corev1.ContainerPort) {
	for _, c := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
		all = append(all, c.Ports...)
	}
	return all
}

// formatPort returns a number or a name in the form of [policy.Connection].Port.
func formatPort(port any, protocol corev1.Protocol) string {
	return strings.ToLower(fmt.Sprint(port, "/", cmp.Or(protocol, corev1.ProtocolTCP)))
}

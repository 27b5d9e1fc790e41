package packetcost

import (
	"fmt"
	"net/netip"
	"slices"
)

const clusterCIDR = "10.244.0.0/16"

// The first packet of a connection passes the rules of half of the Services.
const services, usedService = 100, 50

func serviceAddress(number int) netip.Addr { return netip.AddrFrom4([4]byte{10, 96, 0, byte(number)}) }

// kubeProxyRules returns chains in the shape of kube-proxy's mode iptables. All Services have the same endpoint.
func kubeProxyRules(endpoint netip.Addr) []string {
	const (
		ifNew  = " -m conntrack --ctstate NEW"
		marked = " --mark 0x4000/0x4000"
	)
	filter := []string{
		"*filter", ":SOURCE-RANGES -", ":SERVICES -", ":EXTERNAL -", ":NODEPORTS -", ":FORWARDED -", ":LOCALNET -",
		"-A INPUT" + ifNew + " -j SOURCE-RANGES",
		"-A INPUT -j NODEPORTS",
		"-A INPUT" + ifNew + " -j EXTERNAL",
		"-A INPUT -j LOCALNET",
		"-A FORWARD" + ifNew + " -j SOURCE-RANGES",
		"-A FORWARD -j FORWARDED",
		"-A FORWARD" + ifNew + " -j SERVICES",
		"-A FORWARD" + ifNew + " -j EXTERNAL",
		"-A OUTPUT" + ifNew + " -j SOURCE-RANGES",
		"-A OUTPUT" + ifNew + " -j SERVICES",
		"-A OUTPUT -j LOCALNET",
		"-A FORWARDED -m conntrack --ctstate INVALID -j DROP",
		"-A FORWARDED -m mark" + marked + " -j ACCEPT",
		"-A FORWARDED -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
		"-A LOCALNET ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP",
		"COMMIT",
	}
	nat := []string{
		"*nat", ":SERVICES -", ":NODEPORTS -", ":MARKED -",
		"-A PREROUTING -j SERVICES",
		"-A OUTPUT -j SERVICES",
		"-A POSTROUTING -j MARKED",
		"-A MARKED -m mark !" + marked + " -j RETURN",
		"-A MARKED -j MASQUERADE --random-fully",
	}
	for i := range services {
		nat = append(nat, fmt.Sprintf("-A SERVICES -d %v -j DNAT --to-destination %v", serviceAddress(i+1), endpoint))
	}
	return slices.Concat(filter, nat, []string{"-A SERVICES -m addrtype --dst-type LOCAL -j NODEPORTS", "COMMIT"})
}

// likeFlannel makes the devices and the rules of flannel's defaults by hand.
func (c *cluster) likeFlannel() {
	for i, n := range c.nodes {
		peer := c.nodes[1-i]
		mac := func(of *node) string { return fmt.Sprint("02:00:00:00:00:0", of.number) }
		n.ip(
			fmt.Sprintf("link add flannel.1 address %s up type vxlan id 1 local %v dev eth0 dstport 8472 nolearning",
				mac(n), n.addr),
			fmt.Sprintf("address add %v/32 dev flannel.1", n.cidr.Addr()),
			fmt.Sprintf("neighbour add %v lladdr %s dev flannel.1", peer.cidr.Addr(), mac(peer)),
			fmt.Sprintf("route add %v via %v dev flannel.1 onlink", peer.cidr, peer.cidr.Addr()))
		n.feed(nil, "bridge", "fdb", "add", mac(peer), "dev", "flannel.1", "dst", peer.addr.String())
		n.addFlannelPods(1450)
	}
}

// likeHostGateway does the same for flannel's backend host-gw.
func (c *cluster) likeHostGateway() {
	c.direct = true
	for i, n := range c.nodes {
		peer := c.nodes[1-i]
		n.ip(fmt.Sprintf("route add %v via %v dev eth0", peer.cidr, peer.addr))
		n.addFlannelPods(1500)
	}
}

// addFlannelPods adds the bridge, the rules and the pods, which are the same with each backend.
func (n *node) addFlannelPods(mtu int) {
	n.ip("link add cni0 address 02:00:00:00:01:00 up type bridge",
		fmt.Sprintf("address add %v/24 dev cni0", n.address(gateway)))
	n.iptables(flannelRules(n.cidr.String()))
	for k := range n.podCount() {
		pod, link := newHost(n.t), fmt.Sprint("pod", k)
		n.ip(fmt.Sprintf("link add %s mtu %d master cni0 up type veth peer name eth0 mtu %[2]d netns %s",
			link, mtu, pod.ns.Path()), "link set "+link+" type bridge_slave hairpin on")
		pod.ip("link set eth0 up", fmt.Sprintf("address add %v/24 dev eth0", n.address(firstPod+k)),
			fmt.Sprint("route add default via ", n.address(gateway)))
		n.pods = append(n.pods, pod)
	}
}

func flannelRules(podCIDR string) []string {
	const masquerade = " -j MASQUERADE --random-fully"
	return []string{
		"*filter", ":FLANNEL -",
		"-A FORWARD -j FLANNEL",
		"-A FLANNEL -s " + clusterCIDR + " -j ACCEPT",
		"-A FLANNEL -d " + clusterCIDR + " -j ACCEPT",
		"COMMIT",
		"*nat", ":FLANNEL -",
		"-A POSTROUTING -j FLANNEL",
		"-A FLANNEL -m mark --mark 0x4000/0x4000 -j RETURN",
		"-A FLANNEL -s " + podCIDR + " -d " + clusterCIDR + " -j RETURN",
		"-A FLANNEL -s " + clusterCIDR + " -d " + podCIDR + " -j RETURN",
		"-A FLANNEL ! -s " + clusterCIDR + " -d " + podCIDR + " -j RETURN",
		"-A FLANNEL -s " + clusterCIDR + " ! -d 224.0.0.0/4" + masquerade,
		"-A FLANNEL ! -s " + clusterCIDR + " -d " + clusterCIDR + masquerade,
		"COMMIT",
	}
}

package cnitest

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// A podNetwork imitates another project's plugin: its result, and the links, IPs and routes that it leaves.
type podNetwork struct {
	name    string
	version string // of its conflist, if that matters
	bridged bool   // otherwise the node routes to the pod
	macvlan bool   // the pod has no interface on the node
	hostMAC string // of the node's end; "" is random
	result  string // [caseEnv.attachTo] replaces the variables
}

const (
	podBridge    = "forerun"
	podBridgeMAC = "02:00:c6:12:01:01"

	// unlistedGateway is the next hop of Calico's and AWS's pods, which their results omit.
	unlistedGateway = "169.254.1.1"
)

// podNetworks returns the networks that a chained plugin is tested behind. The comments name the sources.
func podNetworks() []podNetwork {
	const (
		hostEnd   = `{"name": "$HOST", "mac": "$MAC_HOST"}`
		container = `{"name": "$IFNAME", "mac": "$MAC_POD", "sandbox": "$SANDBOX"}`
		calicoIPs = `"ips": [{"address": "198.18.1.$N/32"}]`
		calicoMAC = "ee:ee:ee:ee:ee:ee"
	)

	return []podNetwork{
		{ // containernetworking/plugins, plugins/main/ptp
			name: "ptp (IPv6 only)",
			result: `{"interfaces": [` + hostEnd + `, ` + container + `], "routes": [{"dst": "::/0"}],
				"ips": [{"address": "2001:2:0:1::$N/64", "gateway": "2001:2:0:1::1", "interface": 1}]}`,
		},
		{ // cilium/cilium, plugins/cilium-cni/cmd
			name: "Cilium (dual-stack with IPv6 first, /128 and /32)",
			result: `{"interfaces": [` + hostEnd + `, ` + container + `],
				"ips": [{"address": "2001:2:0:1::$N/128", "gateway": "2001:2:0:1::1", "interface": 1},
					{"address": "198.18.1.$N/32", "gateway": "198.18.1.1", "interface": 1}],
				"routes": [{"dst": "2001:2:0:1::1/128"}, {"dst": "::/0", "gw": "2001:2:0:1::1"},
					{"dst": "198.18.1.1/32"}, {"dst": "0.0.0.0/0", "gw": "198.18.1.1"}]}`,
		},
		{ // projectcalico/cni-plugin, pkg/k8s and pkg/dataplane/linux
			name: "Calico (a /32; lists neither the pod's interface nor its link-local gateway)", hostMAC: calicoMAC,
			result: `{"interfaces": [{"name": "$HOST"}], ` + calicoIPs + `}`,
		},
		{ // the same before September 2018
			name: "older Calico (lists no interfaces)", hostMAC: calicoMAC,
			result: `{` + calicoIPs + `}`,
		},
		{ // aws/amazon-vpc-cni-k8s, cmd/routed-eni-cni-plugin
			name: "AWS VPC CNI (numbers in mac and sandbox; lists a dummy that doesn't exist)",
			result: `{"interfaces": [{"name": "$HOST"}, {"name": "$IFNAME", "mac": "254", "sandbox": "$SANDBOX"},
					{"name": "dummy$N", "mac": "0", "sandbox": "0"}],
				"ips": [{"address": "198.18.1.$N/32", "interface": 1}]}`,
		},
		{ // flannel-io/flannel, kube-flannel.yml, which had this version for years; it delegates to bridge
			name: "flannel (version 0.3.1; lists the bridge first)", version: "0.3.1", bridged: true,
			result: `{"interfaces": [{"name": "` + podBridge + `", "mac": "$MAC_BRIDGE"}, ` + hostEnd + `, ` + container + `],
				"ips": [{"address": "198.18.1.$N/24", "gateway": "198.18.1.1", "interface": 2}],
				"routes": [{"dst": "198.18.0.0/16"}, {"dst": "0.0.0.0/0", "gw": "198.18.1.1"}]}`,
		},
		{ // containernetworking/plugins, plugins/main/macvlan
			name: "macvlan (no interface on the node)", macvlan: true,
			result: `{"interfaces": [` + container + `], "routes": [{"dst": "0.0.0.0/0"}],
				"ips": [{"address": "198.18.1.$N/24", "gateway": "198.18.1.1", "interface": 0}]}`,
		},
	}
}

// attachTo does the network's ADD for a container, in place of [caseEnv.prepare].
func (p *caseEnv) attachTo(network podNetwork, a *attachment) error {
	p.fakedInterfaces++
	pair := veth(fmt.Sprint("forerun", p.fakedInterfaces), a.ifname)
	pair.PeerNamespace = netlink.NsFd(a.ns.ns.Fd())
	pair.HardwareAddr = inet.MAC(cmp.Or(network.hostMAC, fmt.Sprintf("02:00:00:00:01:%02x", p.fakedInterfaces)))
	pair.PeerHardwareAddr = inet.MAC(fmt.Sprintf("02:00:00:00:02:%02x", p.fakedInterfaces))

	text := strings.NewReplacer(
		"$HOST", pair.Name, "$IFNAME", a.ifname, "$SANDBOX", a.netns, "$N", fmt.Sprint(10+p.fakedInterfaces),
		"$MAC_HOST", pair.HardwareAddr.String(), "$MAC_POD", pair.PeerHardwareAddr.String(), "$MAC_BRIDGE", podBridgeMAC,
	).Replace(network.result)
	result, err := cni.ParseResult([]byte(text), "1.0.0")
	p.must(err)

	encoded, err := result.Encode(a.version)
	p.must(err)
	a.previous, err = parseDocument(encoded)
	p.must(err)
	a.prepared = true

	if network.macvlan {
		err = addMacvlan(p.node, a.ns, pair)
	} else {
		err = p.node.withConn(func(c *nl.Conn) error { return network.setUpNode(c, pair, result.IPs) })
	}
	if err != nil {
		return err
	}
	return a.ns.withConn(func(c *nl.Conn) error { return setUpPod(c, a.ifname, result) })
}

// setUpNode creates the pair, and makes the pod's IPs reachable through it.
func (n podNetwork) setUpNode(c *nl.Conn, pair *netlink.Veth, ips []cni.IP) (err error) {
	if n.bridged {
		if pair.MasterIndex, err = ensurePodBridge(c, ips[0]); err != nil {
			return err
		}
	}

	if err := c.AddLink(pair); err != nil {
		return err
	}
	if err := startQuiet(c, pair.Name); err != nil || n.bridged {
		return err
	}

	for _, ip := range ips {
		if err := addRoute(c, pair.Name, hostPrefix(ip.Address.Addr()), netip.Addr{}); err != nil {
			return err
		}
	}
	return nil
}

// ensurePodBridge returns the index of a bridge that has the IP's gateway.
func ensurePodBridge(c *nl.Conn, ip cni.IP) (int, error) {
	bridge := &netlink.Bridge{LinkAttrs: netlink.NewLinkAttrs()}
	bridge.Name, bridge.HardwareAddr = podBridge, inet.MAC(podBridgeMAC)
	if err := c.AddLink(bridge); err != nil && !errors.Is(err, fs.ErrExist) {
		return 0, err
	}

	link, err := c.Link(podBridge)
	if err != nil {
		return 0, err
	}
	return link.Attrs().Index, setUpWithAddress(c, podBridge, netip.PrefixFrom(ip.Gateway, ip.Address.Bits()))
}

// setUpPod gives the container's interface the result's IPs and routes, and a default route in each family.
func setUpPod(c *nl.Conn, ifname string, result *cni.Result) error {
	if err := startQuiet(c, ifname); err != nil {
		return err
	}

	for _, ip := range result.IPs {
		const noDAD = 2 // IFA_F_NODAD
		if err := c.ReplaceAddr(veth(ifname, ""), &netlink.Addr{IPNet: inet.IPNet(ip.Address), Flags: noDAD}); err != nil {
			return err
		}

		for _, route := range routesOf(ip, result.Routes) {
			if err := addRoute(c, ifname, route.Dst, route.GW); err != nil {
				return err
			}
		}
	}
	return nil
}

// routesOf returns the routes that a pod has for one IP: to its gateway, the default route, and other listed ones.
func routesOf(ip cni.IP, listed []cni.Route) (routes []cni.Route) {
	gateway := cmp.Or(ip.Gateway, netip.MustParseAddr(unlistedGateway))
	if !ip.Address.Contains(gateway) {
		routes = append(routes, cni.Route{Dst: hostPrefix(gateway)})
	}
	routes = append(routes, cni.Route{Dst: netip.PrefixFrom(gateway, 0).Masked(), GW: gateway})

	for _, r := range listed {
		known := slices.ContainsFunc(routes, func(other cni.Route) bool { return other.Dst == r.Dst })
		if !known && r.Dst.Addr().Is4() == gateway.Is4() {
			routes = append(routes, cni.Route{Dst: r.Dst, GW: gateway})
		}
	}
	return routes
}

// addRoute adds a route through a gateway, or an on-link route if that is zero.
func addRoute(c *nl.Conn, ifname string, dst netip.Prefix, gateway netip.Addr) error {
	link, err := c.Link(ifname)
	if err != nil {
		return err
	}

	route := &netlink.Route{LinkIndex: link.Attrs().Index, Dst: inet.IPNet(dst), Gw: gateway.AsSlice()}
	if !gateway.IsValid() {
		route.Scope = 253 // RT_SCOPE_LINK
	}
	return c.AddRoute(route)
}

func hostPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }

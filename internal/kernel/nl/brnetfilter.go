package nl

// BridgeNetfilter describes whether the packets between the ports of a bridge pass the IP hooks of netfilter, as
// kube-proxy and NetworkPolicies need.
type BridgeNetfilter struct {
	Loaded     bool // the kernel has br_netfilter
	Enabled    bool // the bridge has the options nf_call_iptables and nf_call_ip6tables
	IPv4, IPv6 bool // the packets pass the hooks, by these options or by the host-wide sysctls
}

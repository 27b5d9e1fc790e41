package nl

import (
	"bytes"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// ReadBridgeNetfilter reads a bridge in the namespace of the calling thread. With [ErrNotFound] it still returns the
// host-wide state. A kernel that was built without br_netfilter has no options to set, so they count as enabled.
func ReadBridgeNetfilter(bridge string) (BridgeNetfilter, error) {
	c, err := Open()
	if err != nil {
		return BridgeNetfilter{}, err
	}
	defer c.Close()
	ipv4, missing := c.Sysctl("net/bridge/bridge-nf-call-iptables")
	ipv6, _ := c.Sysctl("net/bridge/bridge-nf-call-ip6tables")
	state := BridgeNetfilter{Loaded: missing == nil, IPv4: ipv4 == "1", IPv6: ipv6 == "1"}
	link, err := c.BriefLink(bridge)
	if err != nil || link.Type() != "bridge" {
		return state, err
	}
	answers, err := c.getLink(link.Attrs().Index)
	if err != nil {
		return state, &Error{Op: "get netfilter options of bridge", Object: bridge, Err: err}
	}
	for _, answer := range answers {
		options := nlmsg.Attrs(answer[unix.SizeofIfInfomsg:]).Get(unix.IFLA_LINKINFO, unix.IFLA_INFO_DATA)
		calls4 := !bytes.Equal(options.Get(unix.IFLA_BR_NF_CALL_IPTABLES), flag(false))
		calls6 := !bytes.Equal(options.Get(unix.IFLA_BR_NF_CALL_IP6TABLES), flag(false))
		state.Enabled = calls4 && calls6
		state.IPv4 = state.IPv4 || state.Loaded && calls4
		state.IPv6 = state.IPv6 || state.Loaded && calls6
	}
	return state, nil
}

// EnableBridgeNetfilter sets the options nf_call_iptables and nf_call_ip6tables of a bridge. Unlike the sysctls, they
// leave the host's other bridges alone. They take effect as soon as br_netfilter is loaded.
func EnableBridgeNetfilter(bridge string) error {
	c, err := Open()
	if err != nil {
		return err
	}
	defer c.Close()
	link, err := c.BriefLink(bridge)
	if err != nil {
		return err
	}
	return c.onLink("set netfilter options of bridge", link, func(l netlink.Link) error {
		return c.changeInfo(l, "bridge", func(data *nlsys.RtAttr) {
			data.AddRtAttr(unix.IFLA_BR_NF_CALL_IPTABLES, flag(true))
			data.AddRtAttr(unix.IFLA_BR_NF_CALL_IP6TABLES, flag(true))
		})
	})
}

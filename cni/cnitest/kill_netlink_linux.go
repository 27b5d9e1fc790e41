package cnitest

import (
	"encoding/binary"
	"fmt"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// routeNetlink is the protocol for network configuration (linux/netlink.h).
const routeNetlink = 0

// netlinkChanges returns the names of the requests that change state: "new link eth0",
// "NFT_MSG_NEWCHAIN".
func netlinkChanges(protocol int, message []byte) (names []string) {
	messages, _ := syscall.ParseNetlinkMessage(message) // the kernel refuses a malformed message
	for _, m := range messages {
		if name := netlinkChange(protocol, m); name != "" {
			names = append(names, name)
		}
	}
	return names
}

// netlinkChange describes the change that a netlink request asks for. It returns "" for queries, control messages and
// unknown protocols.
func netlinkChange(protocol int, m syscall.NetlinkMessage) string {
	kind := m.Header.Type
	switch {
	case kind < unix.NLMSG_MIN_TYPE, m.Header.Flags&unix.NLM_F_DUMP == unix.NLM_F_DUMP:
		return ""
	case protocol == routeNetlink && kind%4 != 2: // the third of every four types is a query
		if kind&^3 == unix.RTM_NEWLINK && len(m.Data) >= unix.SizeofIfInfomsg {
			return linkChange(m)
		}
		return describeRtnetlink(m)
	case protocol == unix.NETLINK_NETFILTER:
		return netfilterChange(kind>>8, int(kind&0xff)) // subsystem and message type
	case protocol == unix.NETLINK_XFRM && !isXFRMQuery(kind):
		return fmt.Sprintf("XFRM message %#x", kind)
	case protocol == unix.NETLINK_GENERIC && kind != unix.GENL_ID_CTRL: // the controller only looks up families
		return fmt.Sprintf("generic netlink message %#x", kind)
	}
	return ""
}

func isXFRMQuery(kind uint16) bool {
	switch kind {
	case 0x12, 0x15, 0x1f, 0x23, 0x25, 0x28: // XFRM_MSG_GETSA, GETPOLICY, GETAE, GETSADINFO, GETSPDINFO, GETDEFAULT
		return true
	}
	return false
}

// linkChange describes a link request, such as "set link 4 up".
func linkChange(m syscall.NetlinkMessage) string {
	values := nlmsg.Attrs(m.Data[unix.SizeofIfInfomsg:])
	w := words{verb(m.Header.Type), "link"}
	if index := binary.NativeEndian.Uint32(m.Data[4:]); index != 0 {
		w = append(w, fmt.Sprint(index))
	}
	if name := values.Get(unix.IFLA_IFNAME).Text(); name != "" {
		w = append(w, name)
	}

	// struct ifinfomsg has the flags at offset 8, and the mask of the flags to change at offset 12.
	if binary.NativeEndian.Uint32(m.Data[12:])&unix.IFF_UP != 0 {
		w = append(w, map[bool]string{true: "up", false: "down"}[m.Data[8]&unix.IFF_UP != 0])
	}
	w.add("mac", macText(values.Get(unix.IFLA_ADDRESS)))
	if master := values.Get(unix.IFLA_MASTER); master != nil {
		w.add("master", numberText(master))
	}
	if values.Get(unix.IFLA_NET_NS_FD) != nil || values.Get(unix.IFLA_NET_NS_PID) != nil {
		w = append(w, "to another namespace")
	}
	return w.String()
}

// netfilterChange returns the name of a message, "" for queries (linux/netfilter/nf_tables.h,
// ipset/ip_set.h).
func netfilterChange(subsystem uint16, kind int) string {
	names, prefix := []string{}, "NFT_MSG_"
	switch subsystem {
	case unix.NFNL_SUBSYS_NFTABLES:
		names = []string{
			0: "NEWTABLE", 2: "DELTABLE", 3: "NEWCHAIN", 5: "DELCHAIN", 6: "NEWRULE", 8: "DELRULE", 9: "NEWSET", 11: "DELSET",
			12: "NEWSETELEM", 14: "DELSETELEM", 18: "NEWOBJ", 20: "DELOBJ", 22: "NEWFLOWTABLE", 24: "DELFLOWTABLE",
			26: "DESTROYTABLE", 27: "DESTROYCHAIN", 28: "DESTROYRULE", 29: "DESTROYSET", 30: "DESTROYSETELEM",
			31: "DESTROYOBJ", 32: "DESTROYFLOWTABLE",
		}
	case unix.NFNL_SUBSYS_IPSET:
		names = []string{2: "CREATE", 3: "DESTROY", 4: "FLUSH", 5: "RENAME", 6: "SWAP", 9: "ADD", 10: "DEL"}
		prefix = "IPSET_CMD_"
	case unix.NFNL_SUBSYS_CTNETLINK, unix.NFNL_SUBSYS_CTNETLINK_EXP:
		names, prefix = []string{0: "NEW", 2: "DELETE"}, "IPCTNL_MSG_CT_"
	case unix.NFNL_SUBSYS_ACCT:
		names, prefix = []string{0: "NEW", 3: "DEL"}, "NFNL_MSG_ACCT_"
	}

	if kind >= len(names) || names[kind] == "" {
		return ""
	}
	return prefix + names[kind]
}

// summary collapses runs of equal names, and replaces everything after the first few runs with a count.
func summary(names []string) (short []string) {
	const maxRuns = 4
	for i := 0; i < len(names); {
		n := 1
		for i+n < len(names) && names[i+n] == names[i] {
			n++
		}
		if len(short) == maxRuns {
			return append(short, fmt.Sprintf("and %d more", len(names)-i))
		}

		name := names[i]
		if n > 1 {
			name = fmt.Sprintf("%s (%d times)", name, n)
		}
		short = append(short, name)
		i += n
	}
	return short
}

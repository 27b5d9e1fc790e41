// Command minimal is the limit for an executed bridge plugin in Go. It sends only the netlink requests of an ADD or a
// DEL, with a fixed address. It does not read a configuration, allocate, check, undo or report.
package main

import (
	"errors"
	"net"
	"os"
	"runtime"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func main() {
	runtime.GOMAXPROCS(1)
	node, end := must(nl.Open()), &netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "minimal"}, PeerName: "eth0"}
	if os.Getenv("CNI_COMMAND") == "DEL" {
		check(node.DelLink(end))
		return
	}
	ns := must(netns.Open(os.Getenv("CNI_NETNS")))
	pod := must(nl.OpenIn(ns))
	end.MasterIndex, end.PeerNamespace = must(node.Link("cni0")).Attrs().Index, netlink.NsFd(ns.Fd())
	check(node.AddLink(end))
	eth0 := must(pod.Link("eth0"))
	check(pod.AddAddr(eth0, &netlink.Addr{IPNet: &net.IPNet{IP: net.IP{10, 1, 255, 251}, Mask: net.CIDRMask(16, 32)}}),
		pod.SetUp(eth0), node.SetUp(end))
	for state := 0; state != nl.PortForwarding; {
		state = must(node.BridgePort(end)).State
	}
	check(pod.SetARPNotify(eth0), pod.SetMAC(eth0, eth0.Attrs().HardwareAddr), ns.Close()) // announces the address
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		panic(err)
	}
}

package rig

import (
	"fmt"

	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Segment adds the bridge of a layer 2 segment whose frames pass the IP hooks, and a pod on it for each address. Such a
// segment has no rules of its own.
func (h *Host) Segment(addrs ...string) (pods []*Host) {
	h.T.Helper()
	testenv.BridgeNetfilter(h.T)
	h.Sysctl("net/bridge/bridge-nf-call-iptables", "1")
	h.Sysctl("net/bridge/bridge-nf-call-ip6tables", "1")

	links := segment.Of("tenants")
	bridge := links.Bridge(fmt.Sprint(addrs))
	Must(h.T, h.Conn.SetGroup(h.Bridge(bridge), int(links.Group())))

	for i, addr := range addrs {
		pod := h.Pod(fmt.Sprint(bridge[len(bridge)-8:], i), bridge, addr)
		Must(h.T, h.Conn.SetGroup(pod.Port, int(links.Group())))
		pods = append(pods, pod)
	}
	return pods
}

package rig

import (
	"fmt"
	"testing"
)

func TestBridgedAndRoutedPodsReachEachOther(t *testing.T) {
	node := NewHost(t)
	node.Forward()
	node.Bridge("cni0", "10.1.0.1/24", "fd00:1::1/64")
	bridged := node.Pod("pod1", "cni0", "10.1.0.2/24", "fd00:1::2/64")
	first := node.Pod("pod2", "", "10.2.0.2/24", "fd00:2::2/64")
	second := node.Pod("pod3", "", "10.2.0.3/24", "fd00:2::3/64")
	bridged.Reach(first.Addrs...)
	first.Reach(second.Addrs...)
	second.Close()
}

// Nothing repeats a broadcast, unlike an ARP request. The hosts run in parallel to delay the kernel's background work.
func TestFirstPacketPassesANewLink(t *testing.T) {
	for i := range 40 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			t.Parallel()
			a, b := NewHost(t), NewHost(t)
			a.Veth("eth0", b, "eth0")
			a.Up("eth0", "192.0.2.1/24")
			b.Up("eth0", "192.0.2.2/24")
			a.Broadcast(b, "192.0.2.255")

			a.Bridge("cni0", "10.1.0.1/24")
			a.Broadcast(a.Pod("pod1", "cni0", "10.1.0.2/24"), "10.1.0.255")
		})
	}
}

package rig

import "testing"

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

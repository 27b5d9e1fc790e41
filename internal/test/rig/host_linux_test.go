package rig

import (
	"fmt"
	"net"
	"testing"
	"time"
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
			broadcast(a, b, "192.0.2.255")

			a.Bridge("cni0", "10.1.0.1/24")
			broadcast(a, a.Pod("pod1", "cni0", "10.1.0.2/24"), "10.1.0.255")
		})
	}
}

// broadcast sends one datagram, which must arrive.
func broadcast(from, to *Host, addr string) {
	t := from.T
	t.Helper()
	var receiver, sender *net.UDPConn
	to.In(func() (err error) {
		receiver, err = net.ListenUDP("udp4", &net.UDPAddr{Port: 999})
		return err
	})
	defer func() { _ = receiver.Close() }()
	from.In(func() (err error) {
		sender, err = net.DialUDP("udp4", nil, &net.UDPAddr{IP: net.ParseIP(addr), Port: 999})
		return err
	})
	defer func() { _ = sender.Close() }()
	_, err := sender.Write([]byte("x"))
	Must(t, err, receiver.SetDeadline(time.Now().Add(Patience)))
	_, err = receiver.Read(make([]byte, 1))
	Must(t, err)
}

package netif

import (
	"encoding/binary"
	"net"
	"net/netip"

	"github.com/cnikit/cnikit/internal/inet"
)

const (
	etherTypeARP  = 0x0806
	etherTypeIPv6 = 0x86dd
)

// announcement returns the Ethernet frame that announces addr at mac.
func announcement(mac net.HardwareAddr, addr netip.Addr) []byte {
	if addr.Is4() {
		return gratuitousARP(mac, addr)
	}
	return unsolicitedNA(mac, addr)
}

// gratuitousARP is the announcement of RFC 5227, section 3: a broadcast request for
// the sender's own address.
func gratuitousARP(mac net.HardwareAddr, addr netip.Addr) []byte {
	frame := ethernetHeader(net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, mac, etherTypeARP)
	frame = append(frame, 0, 1, 8, 0, 6, 4, 0, 1) // Ethernet, IPv4, their lengths, request
	frame = append(frame, mac...)
	frame = append(frame, addr.AsSlice()...)
	frame = append(frame, make([]byte, 6)...) // the target's MAC address is unused
	return append(frame, addr.AsSlice()...)
}

// unsolicitedNA is the neighbor advertisement of RFC 4861, section 7.2.6, to all
// nodes, with the override flag and the target's link-layer address.
func unsolicitedNA(mac net.HardwareAddr, addr netip.Addr) []byte {
	const (
		neighborAdvertisement = 136 // ICMPv6 type
		override              = 0x20
		nextHeaderICMPv6      = 58
		hopLimit              = 255
	)
	allNodes := netip.MustParseAddr("ff02::1")

	icmp := append([]byte{neighborAdvertisement, 0, 0, 0, override, 0, 0, 0}, addr.AsSlice()...)
	icmp = append(icmp, 2, 1) // option: target link-layer address, in units of 8 bytes
	icmp = append(icmp, mac...)

	pseudo := append(addr.AsSlice(), allNodes.AsSlice()...)
	pseudo = binary.BigEndian.AppendUint32(pseudo, uint32(len(icmp)))
	pseudo = append(pseudo, 0, 0, 0, nextHeaderICMPv6)
	binary.BigEndian.PutUint16(icmp[2:], inet.Checksum(append(pseudo, icmp...)))

	frame := ethernetHeader(net.HardwareAddr{0x33, 0x33, 0, 0, 0, 1}, mac, etherTypeIPv6)
	frame = append(frame, 0x60, 0, 0, 0) // version 6, no traffic class or flow label
	frame = binary.BigEndian.AppendUint16(frame, uint16(len(icmp)))
	frame = append(frame, nextHeaderICMPv6, hopLimit)
	frame = append(frame, addr.AsSlice()...)
	frame = append(frame, allNodes.AsSlice()...)
	return append(frame, icmp...)
}

func ethernetHeader(dst, src net.HardwareAddr, etherType uint16) []byte {
	frame := append(make([]byte, 0, 128), dst...)
	frame = append(frame, src...)
	return binary.BigEndian.AppendUint16(frame, etherType)
}

// Package inet converts between the address types of net and net/netip, and has the arithmetic that both lack.
package inet

import (
	"encoding/binary"
	"net"
	"net/netip"
	"slices"
)

// Addr converts an address, and unmaps an IPv4 address in IPv6 form. The result is invalid for nil.
func Addr(ip net.IP) netip.Addr {
	addr, _ := netip.AddrFromSlice(ip)
	return addr.Unmap()
}

// Prefix converts a network and keeps its host bits. The result is invalid for nil.
func Prefix(n *net.IPNet) netip.Prefix {
	if n == nil {
		return netip.Prefix{}
	}

	addr, _ := netip.AddrFromSlice(n.IP)
	ones, bits := n.Mask.Size()
	if bits == 8*net.IPv4len {
		addr = addr.Unmap()
	}
	return netip.PrefixFrom(addr, ones)
}

// IPNet converts a prefix and keeps its host bits.
func IPNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

// Last returns the highest address of a prefix.
func Last(p netip.Prefix) netip.Addr {
	bytes := p.Addr().AsSlice()
	for bit := p.Bits(); bit < 8*len(bytes); bit++ {
		bytes[bit/8] |= 0x80 >> (bit % 8)
	}
	last, _ := netip.AddrFromSlice(bytes)
	return last
}

// Covers reports whether outer contains all of inner.
func Covers(outer, inner netip.Prefix) bool {
	return outer.Bits() <= inner.Bits() && outer.Contains(inner.Addr())
}

// AnyCovers reports whether one of the prefixes contains all of inner.
func AnyCovers(outer []netip.Prefix, inner netip.Prefix) bool {
	return slices.ContainsFunc(outer, func(p netip.Prefix) bool { return Covers(p, inner) })
}

// Checksum returns the Internet checksum of RFC 1071.
func Checksum(data []byte) uint16 {
	var sum uint64
	for ; len(data) >= 2; data = data[2:] {
		sum += uint64(binary.BigEndian.Uint16(data))
	}
	if len(data) == 1 {
		sum += uint64(data[0]) << 8
	}

	for sum > 0xffff {
		sum = sum&0xffff + sum>>16
	}
	return ^uint16(sum)
}

// MAC parses the "mac" of a CNI result, and returns nil for any other text. AWS's plugin stores numbers there.
func MAC(text string) net.HardwareAddr {
	mac, _ := net.ParseMAC(text)
	return mac
}

package hostnet

import "net/netip"

// MinIPv6MTU is the minimum MTU of IPv6 (RFC 8200, section 5).
const MinIPv6MTU = 1280

// VXLANOverhead returns the size of the outer IP, UDP, VXLAN and inner Ethernet headers over an underlay address.
func VXLANOverhead(underlay netip.Addr) int {
	if underlay.Is6() {
		return 70
	}
	return 50
}

// InnerMTU returns the largest packet that a tunnel carries over a link.
func InnerMTU(linkMTU, overhead int) int { return min(linkMTU, 65535) - overhead }

// LesserMTU returns the lesser of two MTUs, where 0 means unlimited.
func LesserMTU[T int | int32](a, b T) T {
	if a == 0 || b == 0 {
		return a + b
	}
	return min(a, b)
}

// LeastAdvertised caps mtu at the smallest MTU that a peer advertises; the keys of counts are those MTUs. One peer must
// not disable IPv6 in all pods, so advertised values are raised to [MinIPv6MTU].
func LeastAdvertised(mtu int, counts map[int]int) int {
	for advertised := range counts {
		if advertised != 0 {
			mtu = min(mtu, max(advertised, MinIPv6MTU))
		}
	}
	return mtu
}

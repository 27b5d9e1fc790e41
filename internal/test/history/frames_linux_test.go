package history

import (
	"encoding/binary"
	"net"
	"net/netip"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// This file writes and reads the Ethernet frames that a sandbox's own network stack would not.

const (
	ethernetHeader = 14
	ipv4Header     = 20
	ipv6Header     = 40
	udpHeader      = 8
)

var broadcast = net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}

// openTap opens a packet socket on eth0 of the calling thread's namespace. It reads only incoming frames.
func openTap() (*os.File, net.HardwareAddr, error) {
	link, err := net.InterfaceByName("eth0")
	if err != nil {
		return nil, nil, err
	}

	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, err
	}
	tap := os.NewFile(uintptr(fd), "tap")

	err = unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1)
	if err == nil {
		all := binary.NativeEndian.Uint16(be16(unix.ETH_P_ALL))
		err = unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: link.Index})
	}
	if err != nil {
		_ = tap.Close()
		return nil, nil, err
	}
	return tap, link.HardwareAddr, nil
}

// inject sends a frame without blocking. Like any packet, it may get lost.
func inject(tap *os.File, frame []byte) {
	if socket, err := tap.SyscallConn(); err == nil {
		_ = socket.Control(func(fd uintptr) { _, _ = unix.Write(int(fd), frame) })
	}
}

// udpIn returns the destination and the payload of a frame with a UDP packet that has no options.
func udpIn(frame []byte) (to netip.Addr, payload []byte) {
	if len(frame) < ethernetHeader+ipv4Header+udpHeader {
		return to, nil
	}

	packet := frame[ethernetHeader:]
	switch kind := binary.BigEndian.Uint16(frame[12:]); {
	case kind == unix.ETH_P_IP && packet[9] == unix.IPPROTO_UDP:
		return netip.AddrFrom4([4]byte(packet[16:])), packet[ipv4Header+udpHeader:]
	case kind == unix.ETH_P_IPV6 && packet[6] == unix.IPPROTO_UDP:
		return netip.AddrFrom16([16]byte(packet[24:])), packet[ipv6Header+udpHeader:]
	default:
		return to, nil
	}
}

func ethernet(from, to net.HardwareAddr, kind int, payload []byte) []byte {
	return slices.Concat([]byte(to), from, be16(kind), payload)
}

// udpFrame returns a frame with a UDP packet.
func udpFrame(fromMAC, toMAC net.HardwareAddr, from, to netip.AddrPort, payload []byte) []byte {
	const checksumAt = 6
	udp := slices.Concat(be16(int(from.Port())), be16(int(to.Port())), be16(udpHeader+len(payload)), be16(0), payload)

	kind, packet := ipPacket(from.Addr(), to.Addr(), unix.IPPROTO_UDP, udp, checksumAt)
	return ethernet(fromMAC, toMAC, kind, packet)
}

// announcement returns a gratuitous ARP request, or an unsolicited neighbor advertisement that overrides what is known.
func announcement(mac net.HardwareAddr, ip netip.Addr) []byte {
	if ip.Is4() {
		const ethernetRequest = "\x00\x01\x08\x00\x06\x04\x00\x01"
		arp := slices.Concat([]byte(ethernetRequest), mac, ip.AsSlice(), make([]byte, len(mac)), ip.AsSlice())
		return ethernet(mac, broadcast, unix.ETH_P_ARP, arp)
	}

	const advertisement, override, targetMACOption, checksumAt = 136, 0x20, 2, 2
	icmp := slices.Concat([]byte{advertisement, 0, 0, 0, override, 0, 0, 0}, ip.AsSlice(), []byte{targetMACOption, 1}, mac)

	kind, packet := ipPacket(ip, netip.IPv6LinkLocalAllNodes(), unix.IPPROTO_ICMPV6, icmp, checksumAt)
	return ethernet(mac, net.HardwareAddr{0x33, 0x33, 0, 0, 0, 1}, kind, packet)
}

// ipPacket fills in the checksum of a payload, and puts an IP header before it. It also returns the Ethernet type.
func ipPacket(from, to netip.Addr, protocol byte, payload []byte, checksumAt int) (kind int, packet []byte) {
	const hopLimit = 255 // as neighbor discovery requires
	addresses := slices.Concat(from.AsSlice(), to.AsSlice())
	copy(payload[checksumAt:], checksum(slices.Concat(addresses, []byte{0, protocol}, be16(len(payload)), payload)))

	if from.Is6() {
		header := slices.Concat([]byte{0x60, 0, 0, 0}, be16(len(payload)), []byte{protocol, hopLimit}, addresses)
		return unix.ETH_P_IPV6, append(header, payload...)
	}

	header := slices.Concat([]byte{0x45, 0}, be16(ipv4Header+len(payload)), []byte{0, 0, 0, 0, hopLimit, protocol, 0, 0},
		addresses)
	copy(header[10:], checksum(header))
	return unix.ETH_P_IP, append(header, payload...)
}

// checksum is that of RFC 1071.
func checksum(data []byte) []byte {
	sum := 0
	for i, b := range data {
		sum += int(b) << (8 * (1 - i%2))
	}

	for sum > 0xffff {
		sum = sum>>16 + sum&0xffff
	}
	return be16(0xffff - sum)
}

func be16(n int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(n)) }

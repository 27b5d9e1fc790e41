package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// underlay is the network between the machines.
type underlay struct {
	ns   *cnitest.Namespace
	wire *cnitest.Underlay
	dual bool       // IPv6, too
	mu   sync.Mutex // Underlay is for one goroutine at a time
}

const (
	underlayDevice = "eth0"
	underlayMTU    = 1500 // bytes
)

func newUnderlay(dual bool) (*underlay, error) {
	ns, err := cnitest.NewNamespace()
	if err != nil {
		return nil, err
	}
	wire, err := cnitest.NewUnderlay(ns, underlayMTU)
	if err != nil {
		return nil, errors.Join(err, ns.Close())
	}
	return &underlay{ns: ns, wire: wire, dual: dual}, nil
}

// join adds the addresses of a machine. The hardware address is derived from the first
// address, so that the others recognise a restarted machine.
func (u *underlay) join(ctx context.Context, member *cnitest.Namespace, addr netip.Addr) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	bits := netip.MustParsePrefix(underlay4).Bits()
	if err := u.wire.Join(ctx, member, underlayDevice, netip.PrefixFrom(addr, bits)); err != nil {
		return err
	}
	a := addr.As4()
	mac := net.HardwareAddr{0x02, 0, a[0], a[1], a[2], a[3]}
	if err := ip(ctx, member, "link", "set", "dev", underlayDevice, "address", mac.String()); err != nil {
		return err
	}
	if !u.dual {
		return nil
	}
	// Without a link-local address the kernel does not solicit neighbours for packets that
	// it forwards.
	for _, prefix := range []string{underlay6, "fe80::/64"} {
		second := inSecond(prefix, addr)
		if err := ip(ctx, member, "addr", "add", second.String(), "dev", underlayDevice, "nodad"); err != nil {
			return err
		}
	}
	return nil
}

// addresses returns all addresses of the machine with an IPv4 address, that address first.
func (u *underlay) addresses(addr netip.Addr) []netip.Addr {
	if !u.dual {
		return []netip.Addr{addr}
	}
	return []netip.Addr{addr, inSecond(underlay6, addr).Addr()}
}

// inSecond returns the address in an IPv6 range with the same end as the IPv4 address.
func inSecond(prefix string, addr netip.Addr) netip.Prefix {
	p := netip.MustParsePrefix(prefix)
	a := p.Addr().As16()
	a[15] = addr.As4()[3]
	return netip.PrefixFrom(netip.AddrFrom16(a), p.Bits())
}

// leave deletes the interface together with the port. An unused namespace also loses it,
// but some time later.
func (u *underlay) leave(ctx context.Context, member *cnitest.Namespace) error {
	err := member.Do(func() error {
		_, err := net.InterfaceByName(underlayDevice)
		return err
	})
	if err != nil {
		return nil // the user of the namespace removed it
	}
	return ip(ctx, member, "link", "delete", "dev", underlayDevice)
}

// ip runs ip(8) in a namespace.
func ip(ctx context.Context, inside *cnitest.Namespace, args ...string) error {
	if out, err := inside.Command(ctx, "ip", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("ip %s: %w: %s", strings.Join(args, " "), err, out)
	}
	return nil
}

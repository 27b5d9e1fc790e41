package wireguard

import (
	"cmp"
	"context"
	"net/netip"

	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// underlay returns the link with the node's address, which is zero if there is none.
func (k *kernel) underlay(c *hostnet.Conn) (hostnet.Uplink, error) {
	own := k.wanted.own().Underlay
	if !own.IsValid() {
		return hostnet.Uplink{}, nil
	}
	u, err := hostnet.FindUnderlay(c, own, int(k.index.Load()))
	k.parent.Store(int64(u.Index))
	return u, err
}

// fit returns the MTU that the device must have, or 0 while no link has the node's address. WireGuard lets the kernel
// fragment its packets, so a narrower path costs only speed.
func (k *kernel) fit(c *hostnet.Conn) (int, error) {
	u, err := k.underlay(c)
	if u.Index == 0 || err != nil {
		return 0, err
	}
	self := k.wanted.own()
	link, err := hostnet.LikelyUplink(c, u, self.Underlay)
	if err != nil {
		return 0, err
	}
	overhead := overheadOver(self.Underlay)
	most := hostnet.InnerMTU(link.UsableMTU, overhead)
	switch {
	case link.Index != 0 && k.config.MTU > most:
		return 0, obstacleError(hostnet.MTUTooLarge(k.config.MTU, link.Name, link.UsableMTU, overhead))
	case hostnet.TunnelAddress(self, netip.IPv6Unspecified()).IsValid():
		most = max(most, hostnet.MinIPv6MTU)
	}
	return cmp.Or(k.config.MTU, most), nil
}

func (k *kernel) mtu() int {
	c, err := k.connect()
	if err != nil {
		return 0
	}
	mtu, _ := k.fit(c) // the device reports the error
	return mtu
}

// findings returns the reasons why the host loses packets although all targets have converged.
func (k *kernel) findings() (found reconcile.Findings) {
	c, err := k.connect()
	own := k.wanted.own().Underlay
	if err != nil || !own.IsValid() {
		return nil
	}
	switch u, err := k.underlay(c); {
	case err != nil: // the device reports it
	case u.Index == 0:
		found = append(found, hostnet.NoUnderlay(own).Finding())
	default:
		found = hostnet.DownLinks(u)
	}
	return append(found, k.conflicts.Findings()...)
}

func (k *kernel) observeAddresses(context.Context) (map[netip.Prefix]hostnet.Address, error) {
	c, link, err := k.device()
	if link == nil {
		return nil, err
	}
	seen, err := c.Addresses(link)
	return seen, hostnet.Partial(err)
}

func (k *kernel) writeAddress(_ context.Context, c *hostnet.Conn,
	w reconcile.Write[netip.Prefix, hostnet.Address],
) error {
	_, link, err := k.present()
	if err != nil {
		return err
	}
	return c.WriteAddress(link, w)
}

package routed

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

func (b *backend) findUnderlay(conn *hostnet.Conn) (hostnet.Uplink, error) {
	u, err := hostnet.FindUnderlay(conn, b.localNode().Underlay, int(b.kernel.device.Load()))
	b.kernel.underlay.Store(int64(u.Index))
	return u, err
}

// underlayFindings returns the reasons why a converged device loses packets. It ignores errors, because the device's
// target reports them.
func (b *backend) underlayFindings() reconcile.Findings {
	own := b.localNode().Underlay
	if !own.IsValid() {
		return nil
	}

	conn, err := b.connect()
	if err != nil {
		return nil
	}
	u, err := b.findUnderlay(conn)
	if err != nil {
		return nil
	}
	return append(hostnet.UnderlayFindings(own, u), b.mtuFindings(conn, u)...)
}

// mtuFindings reports a configured MTU that fits the link with the node's address, but not the way to other nodes. That
// link may be the loopback, or have a lower MTU for IPv6.
func (b *backend) mtuFindings(conn *hostnet.Conn, u hostnet.Uplink) reconcile.Findings {
	mtu, overhead := b.config.MTU, b.Overhead()
	if mtu == 0 || mtu > hostnet.InnerMTU(u.MTU, overhead) {
		return nil
	}

	uplink, err := hostnet.LikelyUplink(conn, u, b.localNode().Underlay)
	limit := hostnet.InnerMTU(uplink.UsableMTU, overhead)
	if err != nil || uplink.Index == 0 || mtu <= limit {
		return nil
	}
	return reconcile.Findings{{
		Code: codes.MTUTooLarge, Subject: uplink.Name,
		Message: fmt.Sprintf("mtu=%d: %s has an MTU of %d and the tunnel adds %d, so larger packets are fragmented or lost",
			mtu, uplink.Name, uplink.UsableMTU, overhead),
		Fix: fmt.Sprintf("use at most %d, or 0 to follow the underlay", limit),
	}}
}

// mtu returns the MTU that the device must have, or 0 while no link has the node's address. If the configured MTU is
// too large for that link, the error is a [reconcile.Finding].
func (b *backend) mtu(conn *hostnet.Conn) (int, error) {
	u, err := b.findUnderlay(conn)
	if err != nil || u.Index == 0 {
		return 0, err
	}

	if fixed := b.config.MTU; fixed != 0 {
		if fixed > hostnet.InnerMTU(u.MTU, b.Overhead()) {
			return 0, hostnet.MTUTooLarge(fixed, u.Name, u.MTU, b.Overhead()).Finding()
		}
		return fixed, nil
	}

	self := b.localNode()
	u, err = hostnet.LikelyUplink(conn, u, self.Underlay)
	mtu := hostnet.InnerMTU(u.UsableMTU, b.Overhead())
	if hostnet.TunnelAddress(self, netip.IPv6Unspecified()).IsValid() {
		mtu = max(mtu, hostnet.MinIPv6MTU)
	}
	return mtu, err
}

// podMTU returns the device's MTU, or 0 while that is undetermined. The device's target reports the reason.
func (b *backend) podMTU() int {
	if !b.localNode().Underlay.IsValid() {
		return 0
	}

	conn, err := b.connect()
	if err != nil {
		return 0
	}
	mtu, _ := b.mtu(conn)
	return mtu
}

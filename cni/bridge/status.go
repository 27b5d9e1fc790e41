package bridge

import (
	"context"
	"errors"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
)

// status reports whether an ADD could succeed, as far as this can be checked now.
func status(ctx context.Context, a *pair.Attachment, r *cni.Request[Config]) error {
	if err := a.CheckReady(ctx); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	if r.Config.Segment { // Only the agent knows whether the segment is ready.
		return a.Status(ctx, nil)
	}
	if err := checkBridge(a.Node, r.Config); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	if r.Config.hasVLANs() {
		if err := a.Node.CheckVLANFiltering(); err != nil {
			return cni.Errorf(cni.CodeNotAvailable, "%w", r.Config.explainFiltering(err))
		}
	}

	next := attachment{Attachment: a, config: r.Config}
	return a.Status(ctx, next.fitsBridge)
}

// fitsBridge makes the checks of join for STATUS, without changing anything. A bridge that does not exist yet fits.
func (a *attachment) fitsBridge() error {
	err := a.checkJoin()
	if errors.Is(err, netif.ErrNotFound) {
		return nil
	}
	return err
}

func (a *attachment) checkJoin() error {
	bridge, err := a.Node.Link(a.config.bridge())
	if err != nil {
		return err
	}

	a.bridge = a.Node.On(bridge)
	if _, err := a.linkMTU(bridge); err != nil {
		return err
	}
	if !a.isGateway() || a.config.ForceAddress {
		return nil
	}

	gateway := a.Node.Named(a.config.gatewayName())
	has, err := gateway.Addresses()
	if err != nil {
		return err
	}
	return explainAddress(a.config, gateway.CheckGateways(a.Layout.GatewaysBeside(has)))
}

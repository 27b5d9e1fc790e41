package bridge

import (
	"errors"

	"github.com/cnikit/cnikit/cni/netif"
)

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

package bridge

import (
	"context"
	"errors"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
)

func add(ctx context.Context, r *cni.Request[Config]) (*cni.Result, error) {
	pair.WarnTypos[Config](r.Log, r.RawConfig)
	if r.Config.gateway() && r.Config.IPAM.Type == "" {
		r.Log.Warn(`the bridge is not a gateway: without "ipam" the containers have no addresses`)
	}

	shared := r.Config.shared()
	mac, err := requestedMAC(r)
	if err != nil {
		return nil, err
	}
	shared.MAC = mac

	p, err := pair.For(r, shared)
	if err != nil {
		return nil, err
	}
	defer p.Close()

	a := attachment{Attachment: p, config: r.Config}
	connect := a.connect
	if a.config.IPAM.needsLink() {
		connect = a.connectFirst
	}
	steps := []func(context.Context) error{a.Enter, a.precheck, connect, a.configureAndStart, a.ConfirmBridge}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return nil, err
		}
	}

	result, err := a.result()
	if err != nil {
		return nil, err
	}
	return result, a.keepBridge()
}

// attachment is the state of a running ADD.
type attachment struct {
	*pair.Attachment
	config      Config
	bridge      netif.Interface
	gateway     netif.Interface // has the gateway addresses, if there are any
	portsBefore []netif.Link    // the bridge's ports before this ADD, for undoUnlessJoined; nil until it reads them

	firstOnBridge bool // no ADD had succeeded on the bridge when this one joined it
}

func (a *attachment) precheck(context.Context) error {
	if a.config.Segment {
		return a.findSegment()
	}
	return checkBridge(a.Node, a.config)
}

// connect allocates the addresses before it creates the link, so that the attachment is
// complete before packets pass.
func (a *attachment) connect(ctx context.Context) error {
	if err := a.Allocate(ctx); err != nil {
		return err
	}
	return a.join(ctx)
}

// connectFirst connects the link before it allocates the addresses, for an IPAM plugin that
// sends packets through the container's interface.
func (a *attachment) connectFirst(ctx context.Context) error {
	if err := a.join(ctx); err != nil {
		return err
	}

	if err := a.Container.SetUp(); err != nil {
		return err
	}
	if err := a.SwitchOn(ctx); err != nil {
		return err
	}
	a.Live = true

	if err := a.Host.WaitForwarding(ctx); err != nil {
		return err
	}
	if err := a.Container.WaitRunning(ctx); err != nil {
		return err
	}

	if err := a.Allocate(ctx); err != nil {
		return err
	}
	return a.configureBridge(ctx)
}

// configure protects the port, and configures the container's side and the node's forwarding.
func (a *attachment) configure(ctx context.Context) error {
	if err := a.protect(); err != nil {
		return err
	}
	if a.config.DisableContainerInterface {
		return nil
	}

	if err := a.Configure(); err != nil {
		return err
	}
	if !a.config.gateway() {
		return nil
	}
	return a.Forward(ctx, a.config.gatewayName())
}

// configureAndStart sets the link up once all is prepared, and waits until it passes packets.
func (a *attachment) configureAndStart(ctx context.Context) error {
	if err := a.Prepare(ctx, func() error { return a.configure(ctx) }); err != nil {
		return err
	}
	if err := a.Host.SetUp(); err != nil {
		return err
	}
	if a.config.DisableContainerInterface {
		return nil
	}

	if err := a.announce(ctx); err != nil {
		return err
	}
	if a.isGateway() {
		if err := a.routeShadowed(); err != nil {
			return err
		}
	}

	if !a.lateHairpin() {
		return nil
	}
	return a.setPort(true) // enable hairpin mode
}

// protect keeps the container and its neighbors from taking each other's traffic, if a node agent guards the network.
// A ready file is the sign of an agent, which spares a standalone plugin the look at nftables.
func (a *attachment) protect() error {
	if a.config.ReadyFile == "" {
		return nil
	}

	err := neighbor.Protect(a.Owner.Network, neighbor.Port{
		Name: a.Host.Name(), Index: a.Host.Index(), Bridge: a.bridge.Index(),
		MAC: a.MAC, Addresses: pair.Hosts(a.Layout.Addresses()),
	})
	if errors.Is(err, neighbor.ErrMACInUse) { // as while a runtime replaces a sandbox with a fixed MAC address
		a.Log.Warn("the container gets no unicast frames until its MAC address is free", "error", err)
		return nil
	}
	return err
}

// announce waits until the link passes packets and answers for its addresses, and the
// bridge for the gateways, then announces the addresses.
func (a *attachment) announce(ctx context.Context) error {
	if err := a.Host.WaitForwarding(ctx); err != nil {
		return err
	}
	if err := a.bridge.WaitRunning(ctx); err != nil {
		return err
	}

	err := a.WaitReachable(ctx)
	if err == nil && a.isGateway() {
		err = a.gateway.WaitAnswering(ctx, pair.Hosts(a.Layout.Gateways())...)
	}
	if err != nil || len(a.Layout.IPs) == 0 {
		return err
	}

	if a.Container.AnnounceChanges() == nil {
		return nil
	}

	// AnnounceChanges has to change settings of the interface. Sending the frames ourselves does not.
	return a.Container.Announce(pair.Hosts(a.Layout.Addresses())...)
}

// isGateway reports whether the node has gateway addresses for the container.
func (a *attachment) isGateway() bool { return a.config.gateway() && len(a.Layout.IPs) > 0 }

func (a *attachment) result() (*cni.Result, error) {
	result, err := a.Result(a.bridge, a.Host)
	if err != nil || !a.isGateway() || a.config.VLAN == 0 {
		return result, err
	}

	// In a VLAN the gateway is an interface of its own, so list it too.
	link, err := a.gateway.Link()
	result.Interfaces = append(result.Interfaces, cni.Interface{Name: link.Name, MAC: link.MAC.String(), MTU: link.MTU})
	return result, err
}

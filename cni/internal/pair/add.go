package pair

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"slices"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// Configure configures the container's interface and sets it up. Packets do not pass until the node's
// end is up, too.
func (a *Attachment) Configure() error {
	if err := a.ignoreRouters(); err != nil {
		return err
	}

	options := netif.AddressOptions{Probe: a.Probe, OffLink: a.OffLink}
	if err := a.Container.AddAddressesWith(options, a.Layout.Addresses()...); err != nil {
		return err
	}
	if err := a.Container.SetUp(); err != nil {
		return err
	}
	return a.addContainerRoutes()
}

// ignoreRouters disables router advertisements for the container if the IPAM plugin assigned IPv6
// addresses.
func (a *Attachment) ignoreRouters() error {
	if !slices.ContainsFunc(a.Layout.IPs, func(ip cni.IP) bool { return ip.Address.Addr().Is6() }) {
		return nil
	}

	err := a.Container.IgnoreAdvertisements()
	if err == nil && a.Live {
		// Disabling IPv6 removes the addresses learned so far. AddAddresses enables it again.
		_, err = a.Container.SetSetting("ipv6/conf/disable_ipv6", "1")
	}
	return a.unlessReadOnly("the container may get additional IPv6 addresses and routes from router advertisements", err)
}

// IgnoreContainer prevents the container from giving the node IPv6 routes through its end.
func (a *Attachment) IgnoreContainer() error {
	return a.unlessReadOnly("the container can add IPv6 routes to the node by sending router advertisements",
		a.Host.IgnoreAdvertisements())
}

// AnswerARP makes the node's end answer for the /32 gateways even if the host has arp_ignore=2.
func (a *Attachment) AnswerARP() error {
	for _, ip := range a.Layout.IPs {
		if err := a.Host.AnswerARP(ip.Gateway, ip.Address.Masked()); err != nil {
			return err
		}
	}
	return nil
}

// unlessReadOnly turns the error for a read-only sysctl into a warning, and returns any other error.
func (a *Attachment) unlessReadOnly(consequence string, err error) error {
	if errors.Is(err, syscall.EROFS) || errors.Is(err, fs.ErrPermission) {
		a.Log.Warn(consequence, "error", err)
		return nil
	}
	return err
}

// addContainerRoutes adds the routes. A conflict is not an error, as in the reference plugins: a second
// network of a container may have a default route, too.
func (a *Attachment) addContainerRoutes() error {
	var conflict *netif.RouteConflict
	if a.OffLink {
		err := a.Container.AddRoutes(a.Layout.subnetRoutes()...)
		if errors.As(err, &conflict) {
			return a.addBackupRoutes()
		}
		if err != nil {
			return err
		}
	}

	routes := a.Layout.kernelRoutes()
	err := a.Container.AddRoutes(routes...)
	if errors.As(err, &conflict) {
		a.Log.Warn("the container has two routes to one destination, and packets may take either", "error", conflict)
		err = a.Container.AddRoutesBeside(routes...)
	}
	return explainRoute(err)
}

// addBackupRoutes adds the routes of a second link to the same network, with a higher metric, so that
// the kernel uses them only when the first link is gone. Otherwise the first link's packets could leave
// through the second, and a strict reverse path filter on the node would drop them.
func (a *Attachment) addBackupRoutes() error {
	link, err := a.Container.Link()
	if err != nil {
		return err
	}

	const behindDefaults = 2000 // the kernel's default is 0 for IPv4, 1024 for IPv6
	routes := append(a.Layout.subnetRoutes(), a.Layout.kernelRoutes()...)
	for i := range routes {
		if routes[i].Priority == 0 {
			routes[i].Priority = behindDefaults + link.Index
		}
	}
	return explainRoute(a.Container.AddRoutes(routes...))
}

// explainRoute names the key of the configuration that requested an invalid route.
func explainRoute(err error) error {
	var invalid *netif.InvalidRoute
	if !errors.As(err, &invalid) {
		return err
	}
	return &cni.FieldError{Key: "ipam.routes", Value: invalid.Route.Dst,
		Reason: fmt.Sprintf("the IPAM plugin returned a route whose %s %v %s", invalid.Key, invalid.Value, invalid.Reason),
		Fix:    invalid.Fix}
}

// Forward enables forwarding for the container's packets and their replies, which arrive through the
// named interface and through the tunnel device.
func (a *Attachment) Forward(ctx context.Context, name string) error {
	gateways := a.Layout.Gateways()
	if err := a.Node.EnableForwarding(ctx, gateways...); err != nil {
		return err
	}

	if !slices.ContainsFunc(gateways, func(gateway netip.Prefix) bool { return gateway.Addr().Is4() }) {
		return nil
	}
	if a.TunnelDevice == "" {
		return a.Node.ForwardFrom(name)
	}
	return a.Node.ForwardFrom(name, a.TunnelDevice)
}

// WaitReachable waits until the container's interface passes packets and answers for its addresses. Both
// ends must be up.
func (a *Attachment) WaitReachable(ctx context.Context) error {
	own := Hosts(a.Layout.Addresses())
	if err := a.Container.WaitRunning(ctx); err != nil {
		return err
	}

	err := a.Container.WaitAnswering(ctx, own...)
	if err == nil && a.Probe {
		err = a.Container.WaitProbed(ctx, own...)
	}
	return err
}

// Result adds the interfaces, the node's first, and the layout to the previous result. It reads the
// interfaces again at the end, because the node's device manager may have changed their MAC addresses.
func (a *Attachment) Result(node ...netif.Interface) (*cni.Result, error) {
	result := &cni.Result{}
	if a.prev != nil {
		result = a.prev.Clone()
		omitLoopback(result)
	}

	for _, i := range append(node, a.Container) {
		link, err := i.Link()
		if err != nil {
			return nil, err
		}
		result.Interfaces = append(result.Interfaces, cni.Interface{Name: link.Name, MAC: link.MAC.String(), MTU: link.MTU})
	}
	index := len(result.Interfaces) - 1
	result.Interfaces[index].Sandbox = a.netns.Path

	for _, ip := range a.Layout.IPs {
		ip.Interface = &index
		result.IPs = append(result.IPs, ip)
	}
	result.Routes = append(result.Routes, a.Layout.Routes...)
	if hasDNS(a.Layout.DNS) {
		result.DNS = a.Layout.DNS
	}
	return result, nil
}

// omitLoopback removes what the plugin loopback has reported, because later plugins look at the first entries: portmap
// would forward to 127.0.0.1, and firewall would isolate lo instead of the bridge. lo stays if it has other addresses.
func omitLoopback(result *cni.Result) {
	result.IPs = slices.DeleteFunc(result.IPs, func(ip cni.IP) bool { return ip.Address.Addr().IsLoopback() })

	lo := slices.IndexFunc(result.Interfaces, func(i cni.Interface) bool { return i.Name == "lo" })
	isOnLo := func(ip cni.IP) bool { return ip.Interface != nil && *ip.Interface == lo }
	if lo < 0 || slices.ContainsFunc(result.IPs, isOnLo) {
		return
	}

	result.Interfaces = slices.Delete(result.Interfaces, lo, lo+1)
	for _, ip := range result.IPs {
		if ip.Interface != nil && *ip.Interface > lo {
			*ip.Interface--
		}
	}
}

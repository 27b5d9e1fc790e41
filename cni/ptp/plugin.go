package ptp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
)

// timeout is the kubelet's default timeout for a runtime.
const timeout = 2 * time.Minute

// Config is the configuration of a network. Unknown keys are ignored.
type Config struct {
	// IPAM names the plugin that assigns addresses. It is required.
	IPAM cni.IPAM `json:"ipam"`

	// MTU of the container's link in bytes, 68 to 65535, with IPv6 at least 1280. Default: 1500.
	MTU int `json:"mtu"`

	// Link is the kind of the container's link: "veth", the default, or "netkit", which needs
	// Linux 6.7; see [netif.Veth]. A change applies to new containers.
	Link string `json:"link"`

	// IPMasq masquerades the packets that leave the containers' subnets, using nftables.
	// IPMasqBackend, "iptables" or "nftables", is accepted and ignored.
	IPMasq        bool   `json:"ipMasq"`
	IPMasqBackend string `json:"ipMasqBackend"`

	// RulesDir is a directory below /run in which the plugin records the rules of ipMasq, so that a node agent can
	// restore them; see package cni/rules. Default: none.
	RulesDir string `json:"rulesDir"`

	// Notify is the type of a chained plugin that gets the ADD before the link passes packets, and
	// the DEL after the link is gone, such as the notices of package cni/remote. It gets this
	// configuration and the other commands, too; its result is ignored. As in package bridge, only the type
	// cnikit-notices gets the ADD while the container is still being configured. Default: none.
	Notify string `json:"notify"`

	// DNS replaces the DNS settings of the IPAM plugin in the result.
	DNS cni.DNS `json:"dns"`

	// ReadyFile is the file below /run in which the node agent reports whether the node is ready, as in package bridge.
	// Only STATUS reads it. Default: none.
	ReadyFile string `json:"readyFile"`

	// TunnelDevice is the interface of the node through which containers reach other nodes. Only STATUS checks it: it
	// must exist and be up. Default: none.
	TunnelDevice string `json:"tunnelDevice"`

	// AddNeedsReady makes ADD check ReadyFile and TunnelDevice, too, and fail with code 11. Both ADD and STATUS then
	// refuse an outdated configuration, as in package bridge. Default: false.
	AddNeedsReady bool `json:"addNeedsReady"`
}

// Validate reports the first value that the plugin refuses, as a [*cni.FieldError].
func (c Config) Validate() error {
	if c.IPAM.Type == "" {
		return &cni.FieldError{
			Key: "ipam.type", Value: "", Reason: "is missing: the node needs a container IP to route to",
			Fix: "set it to an IPAM plugin such as cnikit-ipam",
		}
	}

	return cmp.Or(pair.CheckMTU(c.MTU, "omit it for 1500"), pair.CheckLink(c.Link), pair.CheckRulesDir(c.RulesDir),
		c.shared().ValidateReady(), pair.CheckBackend(c.IPMasqBackend))
}

func (c Config) shared() pair.Config {
	return pair.Config{
		Mark: pair.PTP, IPAM: c.IPAM.Type, Notify: c.Notify, DNS: c.DNS, MTU: c.MTU, Link: c.Link,
		Gateway: true, OffLink: true,
		Masquerade: c.IPMasq, RulesDir: c.RulesDir, ReadyFile: c.ReadyFile, TunnelDevice: c.TunnelDevice,
		AddNeedsReady: c.AddNeedsReady,
	}
}

// Plugin returns the plugin, of type "cnikit-ptp". Its Delegates may be set before use, and
// so may its Timeout, which is two minutes per call. It treats the network namespace of the
// calling thread as the node's.
func Plugin() cni.Plugin[Config] {
	return cni.Plugin[Config]{
		Type:    "cnikit-ptp",
		About:   "CNI plugin that routes between a container and its node",
		Add:     add,
		Del:     pair.Command(Config.shared, del),
		Check:   pair.Command(Config.shared, check),
		Status:  pair.Command(Config.shared, status),
		GC:      pair.Command(Config.shared, pair.GC[Config]),
		Timeout: timeout,
	}
}

type request = cni.Request[Config]

func status(ctx context.Context, a *pair.Attachment, _ *request) error {
	if err := a.CheckReady(ctx); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return a.Status(ctx, nil)
}

func del(ctx context.Context, a *pair.Attachment, _ *request) error { return a.Del(ctx, isRouted) }

// isRouted reports whether an interface of the node is not a port of a bridge.
func isRouted(host netif.Link) bool { return host.Master == 0 }

func add(ctx context.Context, r *request) (result *cni.Result, err error) {
	pair.WarnTypos[Config](r.Log, r.RawConfig)

	err = pair.Command(Config.shared, func(ctx context.Context, a *pair.Attachment, _ *request) error {
		for _, step := range []func(context.Context) error{
			a.Enter, a.Allocate, func(ctx context.Context) error { return connect(ctx, a) },
		} {
			if err := step(ctx); err != nil {
				return err
			}
		}

		result, err = a.Result(a.Host)
		return err
	})(ctx, r)
	return result, err
}

// connect creates and configures the pair. It sets the node's end up last, so that no packets
// pass before the container is fully configured.
func connect(ctx context.Context, a *pair.Attachment) error {
	gateways := hostPrefixes(a.Layout.Gateways())
	containerIPs := hostPrefixes(a.Layout.Addresses())

	return inOrder(
		func() error { return a.Plug(a.MTU) },
		func() error { return a.Prepare(ctx, func() error { return configure(ctx, a, gateways) }) },
		func() error { return setUpWithRoutes(ctx, a, containerIPs) },
		func() error { return a.Host.WaitRunning(ctx) },
		func() error { return a.Host.WaitAnswering(ctx, pair.Hosts(gateways)...) },
		func() error { return a.WaitReachable(ctx) },
	)
}

// configure configures both ends of the pair, and the node's forwarding.
func configure(ctx context.Context, a *pair.Attachment, gateways []netip.Prefix) error {
	return inOrder(
		a.IgnoreContainer,
		a.AnswerARP,
		func() error { return a.Host.AddAddresses(gateways...) },
		a.Configure,
		func() error { return a.Forward(ctx, a.HostName()) },
	)
}

// inOrder runs steps until one fails.
func inOrder(steps ...func() error) error {
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// setUpWithRoutes sets the node's end up and adds the routes to the container. It holds the node's lock meanwhile,
// because package cni/repair would treat a link that is up without its routes as damaged.
func setUpWithRoutes(ctx context.Context, a *pair.Attachment, containerIPs []netip.Prefix) error {
	unlock, err := a.Node.RLock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	if err := a.Host.SetUp(); err != nil {
		return err
	}
	return a.Host.AddRoutes(routesTo(containerIPs)...)
}

// hostPrefixes returns each address as a /32 or /128, without duplicates.
func hostPrefixes(prefixes []netip.Prefix) []netip.Prefix {
	var all []netip.Prefix
	for _, p := range prefixes {
		if one := netip.PrefixFrom(p.Addr(), p.Addr().BitLen()); !slices.Contains(all, one) {
			all = append(all, one)
		}
	}
	return all
}

func routesTo(addrs []netip.Prefix) []netif.Route {
	routes := make([]netif.Route, len(addrs))
	for i, addr := range addrs {
		routes[i].Dst = addr
	}
	return routes
}

func check(ctx context.Context, a *pair.Attachment, r *request) error {
	if err := cni.CheckWith[Config](netif.Verify)(ctx, r); err != nil {
		return err
	}

	host, _, err := a.Ends()
	if err != nil {
		return err
	}
	if err := checkHost(a.Node.On(host), a.Recorded()); err != nil {
		return err
	}

	return a.Check(ctx)
}

// checkHost verifies the gateway addresses on the node's end, and the routes through it.
func checkHost(host netif.Interface, layout pair.Layout) error {
	addrs, err := pair.GatewaysOf(host, hostPrefixes(layout.Gateways()))
	if err != nil {
		return err
	}

	routes, err := host.Routes()
	errs := []error{err}
	for _, gateway := range hostPrefixes(layout.Gateways()) {
		if !slices.Contains(addrs, gateway) {
			errs = append(errs, fmt.Errorf("%q has lost the gateway address %s", host.Name(), gateway))
		}
	}
	for _, own := range hostPrefixes(layout.Addresses()) {
		if !slices.ContainsFunc(routes, func(r netif.Route) bool { return r.Dst == own }) {
			errs = append(errs, fmt.Errorf("the node has lost the route to %s through %q", own, host.Name()))
		}
	}
	return errors.Join(errs...)
}

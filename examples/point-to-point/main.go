// Command point-to-point is a CNI plugin that gives each container its own link to the node, which
// routes the container's packets. The addresses come from the built-in cnikit-ipam, or from another IPAM plugin.
package main

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/dropin"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	ipam "github.com/cnikit/cnikit/ipam/plugin"
)

type config struct {
	MTU  int      `json:"mtu"` // bytes; default 1500
	IPAM cni.IPAM `json:"ipam"`
}

func (c config) Validate() error {
	if c.MTU != 0 && (c.MTU < 68 || c.MTU > 65535) {
		return &cni.FieldError{Key: "mtu", Value: c.MTU, Reason: "is out of range", Fix: "use 68 to 65535, or omit it"}
	}
	return nil
}

type request = cni.Request[config]

func main() { dropin.Main(plugin().Type, plugin().Handler()) }

func plugin() cni.Plugin[config] {
	builtIn := cni.Builtin{ipam.Type: remote.Client{}.IPAMOr(ipam.Plugin().Handler())} // local, unless ipam.remote is set
	return cni.Plugin[config]{
		Type: "point-to-point", Add: add, Del: del, Check: check, Status: status, GC: gc,
		Delegates: cni.Executors{builtIn, cni.Exec{}},
	}
}

// mark names the plugin on the node's end of each link, so that DEL and GC find it.
const mark = "ptp"

func add(ctx context.Context, r *request) (*cni.Result, error) {
	pair, err := ifconfig.CreatePair(r, mark, netif.Veth{MTU: r.Config.MTU})
	if err != nil {
		return nil, err
	}
	defer pair.Close()

	result, err := r.Delegate(r.Config.IPAM.Type).Add(ctx)
	if err != nil {
		return nil, err
	}
	ifconfig.Record(result, r.NetNS.Path, pair.Container, pair.Host)

	// The container reaches everything through its gateway, which is the node's end.
	end := pair.Node.On(pair.Host)
	var gateways []netip.Prefix
	var routes []netif.Route
	for i, ip := range result.IPs {
		if err := end.AnswerARP(ip.Gateway, ip.Address.Masked()); err != nil { // even on a host with arp_ignore=2
			return nil, err
		}

		gateway := hostPrefix(ip.Gateway)
		result.IPs[i].Address = hostPrefix(ip.Address.Addr())
		result.Routes = slices.Insert(result.Routes, 0, cni.Route{Dst: gateway})
		gateways = append(gateways, gateway)
		routes = append(routes, netif.Route{Dst: hostPrefix(ip.Address.Addr())})
	}

	if err := end.AddAddresses(gateways...); err != nil {
		return nil, err
	}
	if err := end.SetUp(); err != nil {
		return nil, err
	}
	if err := end.AddRoutes(routes...); err != nil {
		return nil, err
	}

	if err := ifconfig.Apply(pair.Pod.On(pair.Container), result); err != nil {
		return nil, err
	}
	if err := pair.Node.EnableForwarding(ctx, gateways...); err != nil {
		return nil, err
	}

	return cni.MergeResults(r.PrevResult, result), nil
}

// hostPrefix returns addr as a /32 or /128.
func hostPrefix(addr netip.Addr) netip.Prefix { return netip.PrefixFrom(addr, addr.BitLen()) }

func del(ctx context.Context, r *request) error {
	return ifconfig.Detach(ctx, r, r.Config.IPAM.Type, func() error { return ifconfig.DeletePair(r, mark) })
}

func check(ctx context.Context, r *request) error {
	return errors.Join(cni.CheckWith[config](netif.Verify)(ctx, r), r.Delegate(r.Config.IPAM.Type).Check(ctx))
}

func status(ctx context.Context, r *request) error { return r.Delegate(r.Config.IPAM.Type).Status(ctx) }

// gc continues after an error, as the specification asks.
func gc(ctx context.Context, r *request) error {
	return errors.Join(ifconfig.DeleteStalePairs(r, mark), r.Delegate(r.Config.IPAM.Type).GC(ctx))
}

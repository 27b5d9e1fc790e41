// Command macvlan is a CNI plugin that puts each container on the network of one of the node's
// interfaces, with a MAC address of its own. It has the keys of the reference plugin:
//
//	{"type": "macvlan", "master": "eth0", "mode": "bridge", "mtu": 1500, "ipam": {…}}
//
// The kernel does not pass packets between the master itself and its containers.
package main

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

func main() { cni.Main(plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{Type: mark, Add: add, Del: del, Check: check, Status: status, GC: gc}
}

// mark names the plugin on each of its interfaces, so that DEL finds it.
const mark = "macvlan"

type config struct {
	Master string   `json:"master"` // default: the interface of the default route
	Mode   string   `json:"mode"`   // bridge (default), private, vepa or passthru
	MTU    int      `json:"mtu"`    // default: the master's
	MAC    string   `json:"mac"`    // default: a random one
	IPAM   cni.IPAM `json:"ipam"`   // default: no addresses
	DNS    cni.DNS  `json:"dns"`

	LinkInContainer bool `json:"linkInContainer"` // refused

	RuntimeConfig struct {
		MAC string `json:"mac"`
	} `json:"runtimeConfig"`
}

type request = cni.Request[config]

// device describes the container's interface. A MAC address from the runtime overrides the configured one.
func device(r *request) (d netif.Device, err error) {
	c := r.Config
	if c.LinkInContainer {
		return d, &cni.FieldError{Key: "linkInContainer", Value: true, Unsupported: true,
			Reason: "is not supported", Fix: "use a master interface on the node"}
	}

	d = netif.Device{Kind: "macvlan", Mode: c.Mode, MTU: c.MTU}
	arg, _ := r.Args.Get("MAC")
	if mac := cmp.Or(c.RuntimeConfig.MAC, arg, c.MAC); mac != "" {
		if d.MAC, err = net.ParseMAC(mac); err != nil {
			return d, &cni.FieldError{Key: "mac", Value: mac, Reason: "is not a MAC address", Fix: "write 02:00:00:00:00:01"}
		}
	}
	if err := d.Validate(); err != nil {
		return d, cni.Errorf(cni.CodeInvalidConfig, "%w", err)
	}

	d.Parent, err = findMaster(c.Master)
	return d, err
}

// findMaster returns the name of the parent interface. An empty name selects the interface of the default route.
func findMaster(name string) (string, error) {
	node, err := netif.Current()
	if err != nil {
		return "", err
	}
	defer node.Close()

	var link netif.Link
	if name != "" {
		link, err = node.Link(name)
	} else {
		// Only a default route covers these documentation addresses.
		link, err = node.LinkTo(netip.MustParseAddr("203.0.113.1"))
		if err != nil {
			link, err = node.LinkTo(netip.MustParseAddr("2001:db8::1"))
		}
	}
	if err != nil {
		return "", &cni.FieldError{Key: "master", Value: name, Reason: err.Error(), Fix: "set it to an interface on the node"}
	}
	return link.Name, nil
}

func add(ctx context.Context, r *request) (*cni.Result, error) {
	d, err := device(r)
	if err != nil {
		return nil, err
	}
	if err := ifconfig.CreateLink(r, mark, d); err != nil {
		return nil, err
	}

	result := &cni.Result{}
	if r.Config.IPAM.Type != "" {
		if result, err = r.Delegate(r.Config.IPAM.Type).Add(ctx); err != nil {
			return nil, err
		}
	}
	result.DNS = r.Config.DNS.Join(result.DNS)

	err = ifconfig.InContainer(r, func(_ *netif.Namespace, eth0 netif.Interface) error {
		link, err := eth0.Link()
		if err != nil {
			return err
		}
		ifconfig.Record(result, r.NetNS.Path, link)

		if err := ifconfig.Apply(eth0, result); err != nil {
			return err
		}
		return eth0.AnnounceChanges() // the address may have belonged to another container
	})
	return cni.MergeResults(r.PrevResult, result), err
}

func del(ctx context.Context, r *request) error {
	return ifconfig.Detach(ctx, r, r.Config.IPAM.Type, func() error { return ifconfig.DeleteLink(r, mark) })
}

func check(ctx context.Context, r *request) error {
	return errors.Join(cni.CheckWith[config](netif.Verify)(ctx, r), toIPAM(ctx, r, (*cni.Delegate).Check))
}

func status(ctx context.Context, r *request) error {
	if _, err := device(r); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return toIPAM(ctx, r, (*cni.Delegate).Status)
}

// gc only frees IPs, because the interfaces disappear with their containers.
func gc(ctx context.Context, r *request) error { return toIPAM(ctx, r, (*cni.Delegate).GC) }

// toIPAM passes a command to the IPAM plugin, if the network has one.
func toIPAM(ctx context.Context, r *request, command func(*cni.Delegate, context.Context) error) error {
	if r.Config.IPAM.Type == "" {
		return nil
	}
	return command(r.Delegate(r.Config.IPAM.Type), ctx)
}

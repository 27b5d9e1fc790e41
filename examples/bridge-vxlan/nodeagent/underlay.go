package nodeagent

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
	"github.com/cnikit/cnikit/reconcile"
)

// underlayOptions are the flags for the way to the other nodes, and for changes of it.
type underlayOptions struct {
	family       string
	within       prefixes
	link         string
	addressTypes string
	direct       string
	minimumMTU   bool

	advertise bool
	grace     time.Duration

	cacheFile   string
	cacheMaxAge time.Duration
}

func (o *options) underlayFlags(f *flag.FlagSet) {
	f.StringVar(&o.family, "underlay-family", "prefer-ipv4", "`family` of the tunnel, the same on all nodes: prefer-ipv4, prefer-ipv6, ipv4 or ipv6")
	f.Var(&o.within, "underlay-cidrs", "`prefixes`, with commas, that contain the address to use of each node, the preferred one first (default: its first address)")
	f.StringVar(&o.link, "underlay-interface", "", "`name` of the interface to the other nodes: its addresses are advertised, or without -advertise its subnets are the -underlay-cidrs")
	f.StringVar(&o.addressTypes, "address-types", "InternalIP", "source kube: `types` of the addresses of a Node, with commas, the preferred one first: InternalIP, ExternalIP")
	f.StringVar(&o.direct, "direct", "never", "`when` packets to a node bypass the tunnel, the same on all nodes: never, same-link or always")
	f.BoolVar(&o.minimumMTU, "minimum-mtu", false, "give pods the least MTU that a node advertises")
	f.BoolVar(&o.advertise, "advertise", false, "source kube: publish port, VNI and MTU in the annotation "+kube.TunnelAnnotation+", which needs the right patch on nodes/status")
	o.grace = 15 * time.Minute
	f.Var((*interval)(&o.grace), "tunnel-grace", "`duration` after a change of -port or -vni for which nodes that do not advertise count as unchanged; needs the -cache-file")
	f.Var((*interval)(&o.cacheMaxAge), "cache-max-age", "`duration` without the source after which the -cache-file is too old for a start; 0: never")
	o.cacheFlag(f)
}

func (o *options) cacheFlag(f *flag.FlagSet) {
	f.StringVar(&o.cacheFile, "cache-file", "", "`file` with the last nodes, for a start without the source; empty: none (default: .cnikit-topology- and the -network, in -data-dir)")
}

// cachePath returns the file of the cache, or "". The default is not a valid name of a network, so
// it does not collide with leases.
func (o options) cachePath() string {
	if o.given["cache-file"] {
		return o.cacheFile
	}
	return filepath.Join(o.dataDir, ".cnikit-topology-"+o.network)
}

func (o options) validateCache() error {
	switch {
	case !o.given["cache-file"]:
		return absolute("-data-dir", o.dataDir)
	case o.cacheFile == "":
		return nil
	case slices.ContainsFunc([]string{o.topology, o.kubeconfig, o.status, o.templateFile, o.conflistPath()}, func(path string) bool {
		return filepath.Clean(path) == filepath.Clean(o.cacheFile)
	}):
		return &cni.FieldError{Key: "-cache-file", Value: o.cacheFile, Reason: "is the file of another flag", Fix: "name a file of its own"}
	}
	return absolute("-cache-file", o.cacheFile)
}

func families() map[string]overlay.Family {
	return map[string]overlay.Family{
		"prefer-ipv4": overlay.PreferIPv4, "prefer-ipv6": overlay.PreferIPv6, "ipv4": overlay.OnlyIPv4, "ipv6": overlay.OnlyIPv6,
	}
}

func (o options) validateUnderlay() error {
	switch _, known := families()[o.family]; {
	case !known:
		return &cni.FieldError{Key: "-underlay-family", Value: o.family, Reason: "is not known", Fix: "use prefer-ipv4, prefer-ipv6, ipv4 or ipv6"}
	case !slices.Contains([]string{"never", "same-link", "always"}, o.direct):
		return &cni.FieldError{Key: "-direct", Value: o.direct, Reason: "is not known", Fix: "use never, same-link or always"}
	case o.grace < 0:
		return &cni.FieldError{Key: "-tunnel-grace", Value: o.grace.String(), Reason: "is negative", Fix: "use the duration of a roll-out, or 0"}
	case o.cacheMaxAge < 0:
		return &cni.FieldError{Key: "-cache-max-age", Value: o.cacheMaxAge.String(), Reason: "is negative", Fix: "use one such as 24h, or 0 for any age"}
	case o.link != "" && len(o.within) > 0:
		return errors.New("-underlay-interface: has no meaning with -underlay-cidrs; leave out one of the two")
	case o.source == sourceFile && o.advertise:
		return errors.New(`-advertise: the agent does not write the file of -source file; set the key "tunnel" of the node there`)
	case o.source == sourceFile && o.given["address-types"]:
		return errors.New("-address-types: has no meaning with -source file; leave out one of the two")
	}
	return nil
}

func (o options) types() []string { return commaList(o.addressTypes) }

// policy returns the policy of the planner for addresses in these prefixes.
func (o options) policy(within []netip.Prefix) overlay.Policy {
	return overlay.Policy{
		DirectOnLink: o.direct == "same-link", AlwaysDirect: o.direct == "always",
		Address: &overlay.AddressPolicy{Family: families()[o.family], Within: within},
	}
}

func (a *agent) cache() overlay.CacheOptions {
	return overlay.CacheOptions{
		Path: a.opts.cachePath(), MaxAge: a.opts.cacheMaxAge, OnError: a.warnOf(&a.cacheError), SourceDown: a.sourceDown,
		Tunnel: overlay.Parameters{Port: a.opts.port, VNI: a.opts.vni}, Grace: a.opts.grace,
	}
}

// followInterface passes the addresses of -underlay-interface to the other nodes, or its subnets to
// the planner. After an error the last addresses stay in use.
func (a *agent) followInterface() error {
	if a.opts.link == "" {
		return nil
	}
	has, err := stableAddresses(a.opts.link)
	if err != nil || len(has) == 0 {
		return fmt.Errorf("-underlay-interface=%q: %w; name the interface that leads to the other nodes",
			a.opts.link, cmp.Or(err, errors.New("does not have an address")))
	}
	a.updating.Lock()
	changed := !slices.Equal(has, a.linkHas)
	a.linkHas = has
	a.updating.Unlock()
	if changed && !a.opts.advertise {
		a.tracker.SetPolicy(a.opts.policy(subnets(has)))
	}
	return nil
}

// notDirect returns an error if the node cannot follow -direct=always. Only the start and rounds may call it.
func (a *agent) notDirect() error {
	t, _ := a.tracker.Summary()
	if a.opts.direct != "always" || t.Self == nil || !slices.Contains(a.local.OffLink, t.Self.Underlay) {
		return nil
	}
	return fmt.Errorf("-direct=always: the node's address %v is on the loopback or a dummy, so packets take the tunnel; "+
		"use -direct=never, or give all nodes an address of their common link", t.Self.Underlay)
}

// stableAddresses puts addresses without a subnet last: they often move between nodes.
func stableAddresses(link string) ([]netip.Prefix, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	has, err := host.StableAddresses(link)
	withSubnet := slices.DeleteFunc(slices.Clone(has), netip.Prefix.IsSingleIP)
	return append(withSubnet, without(has, withSubnet)...), err
}

// advertise publishes the parameters of the tunnel as soon as the node receives with them.
func (a *agent) advertise() {
	source, ok := a.source.(*kube.Source)
	if !ok || !a.opts.advertise {
		return
	}
	ad := kube.Advertisement{Node: a.opts.node}
	for _, p := range a.linkHas {
		if !slices.ContainsFunc(ad.Addresses, func(first netip.Addr) bool { return first.Is4() == p.Addr().Is4() }) {
			ad.Addresses = append(ad.Addresses, p.Addr())
		}
	}
	if tunnel := a.backend.Tunnel(); tunnel.MTU != 0 && converged(a.engine, a.backend.Essential()...) {
		ad.Tunnel = tunnel
	}
	source.Advertise(ad)
}

// converged reports whether all these targets have converged.
func converged(engine *reconcile.Engine, targets ...reconcile.Target) bool {
	return !slices.ContainsFunc(engine.Status().Targets, func(s reconcile.TargetStatus) bool {
		return !s.Converged && slices.ContainsFunc(targets, func(t reconcile.Target) bool { return t.Name() == s.Name })
	})
}

package ifconfig_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// A chained plugin for source-based routing: only packets from the addresses of an interface take its routes.
func ExampleInContainer() {
	cni.Main(sourceRouting().Handler())
}

type config struct{}

type request = cni.Request[config]

func sourceRouting() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "source-routing", Add: add, Del: del, Check: check,
		Status: cni.Ready[config], GC: cni.NoState[config], // rules and routes end with the container
	}
}

// table gives each interface a table of its own, above the kernel's 253 to 255.
func table(i netif.Interface) int { return 1000 + i.Index() }

func inTable(r netif.Route, i netif.Interface) bool { return r.Table != nil && *r.Table == table(i) }

// rules asks the kernel for the addresses, because a result need not say which interface has them.
func rules(i netif.Interface) (rules []netif.Rule, err error) {
	addresses, err := i.Addresses()
	for _, address := range addresses {
		from := netip.PrefixFrom(address.Addr(), address.Addr().BitLen())
		rules = append(rules, netif.Rule{Priority: 1000, From: from, Table: table(i)})
	}
	return rules, err
}

// lastResort is the priority of defaultRoutes. The network's own default route wins, and DEL recognizes them.
const lastResort = 65535

// defaultRoutes leads the packets of each rule to the gateway of its address, because the network may lack a default
// route. They would otherwise fall through to the main table, and leave by another interface.
func defaultRoutes(result *cni.Result, rules []netif.Rule) (routes []netif.Route) {
	for _, rule := range rules {
		for _, ip := range result.IPs {
			if ip.Address.Addr() == rule.From.Addr() && ip.Gateway.IsValid() {
				all := netip.PrefixFrom(ip.Gateway, 0).Masked()
				routes = append(routes, netif.Route{Dst: all, Via: ip.Gateway, Priority: lastResort, Table: &rule.Table})
			}
		}
	}
	return routes
}

func add(_ context.Context, r *request) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}
	return result, ifconfig.InContainer(r, func(pod *netif.Namespace, i netif.Interface) error {
		want, err := rules(i)
		if err != nil || len(want) == 0 {
			return err
		}
		if err := pod.AddRules(want...); err != nil {
			return err
		}
		if err := i.AddRoutesBeside(defaultRoutes(result, want)...); err != nil {
			return err
		}
		return i.MoveRoutes(0, table(i)) // if this fails, the other steps are undone
	})
}

// del finds the rules by their table, because it may come without a previous result.
func del(_ context.Context, r *request) error {
	return ifconfig.InContainer(r, func(pod *netif.Namespace, i netif.Interface) error {
		routes, err := i.Routes()
		if err != nil {
			return err
		}
		routes = slices.DeleteFunc(routes, func(r netif.Route) bool { return r.Priority != lastResort || !inTable(r, i) })
		if err := i.DeleteRoutes(routes...); err != nil {
			return err
		}
		if err := i.MoveRoutes(table(i), 0); err != nil {
			return err
		}
		has, err := pod.Rules()
		if err != nil {
			return err
		}
		return pod.DeleteRules(slices.DeleteFunc(has, func(rule netif.Rule) bool { return rule.Table != table(i) })...)
	})
}

func check(_ context.Context, r *request) error {
	result, err := r.RequirePrevResult()
	if err != nil {
		return err
	}
	return ifconfig.InContainer(r, func(pod *netif.Namespace, i netif.Interface) error {
		want, wantErr := rules(i)
		has, hasErr := pod.Rules()
		routes, routesErr := i.Routes()
		if err := errors.Join(wantErr, hasErr, routesErr); err != nil || len(want) == 0 {
			return err
		}
		for _, rule := range want {
			if !slices.ContainsFunc(has, rule.Equal) {
				return fmt.Errorf("the rule %q is gone", rule)
			}
		}
		for _, route := range defaultRoutes(result, want) {
			if !slices.ContainsFunc(routes, route.Equal) {
				return fmt.Errorf("the route %q is gone", route)
			}
		}
		if !slices.ContainsFunc(routes, func(r netif.Route) bool { return inTable(r, i) }) {
			return fmt.Errorf("table %d has lost its routes", table(i))
		}
		return nil
	})
}

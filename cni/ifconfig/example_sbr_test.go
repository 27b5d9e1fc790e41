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

// rules asks the kernel for the addresses, because a result need not say which interface has them.
func rules(i netif.Interface) (rules []netif.Rule, err error) {
	addresses, err := i.Addresses()
	for _, address := range addresses {
		from := netip.PrefixFrom(address.Addr(), address.Addr().BitLen())
		rules = append(rules, netif.Rule{Priority: 1000, From: from, Table: table(i)})
	}
	return rules, err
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
		return i.MoveRoutes(0, table(i)) // if this fails, the rules are deleted
	})
}

// del finds the rules by their table, because it may come without a previous result.
func del(_ context.Context, r *request) error {
	return ifconfig.InContainer(r, func(pod *netif.Namespace, i netif.Interface) error {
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
		if !slices.ContainsFunc(routes, func(r netif.Route) bool { return r.Table != nil && *r.Table == table(i) }) {
			return fmt.Errorf("table %d has lost its routes", table(i))
		}
		return nil
	})
}

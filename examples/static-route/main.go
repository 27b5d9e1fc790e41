// Command static-route is a complete chained CNI plugin in one file. It adds the routes of its
// configuration to the interface that an earlier plugin made:
//
//	{"type": "static-route", "routes": [{"dst": "198.51.100.0/24", "gw": "10.1.0.1"}]}
package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

func main() { cni.Main(plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "static-route", About: "CNI plugin that adds routes to an interface that an earlier plugin created",
		Add: add, Del: del, Check: check,
		Status: cni.Ready[config],   // an ADD has no dependencies
		GC:     cni.NoState[config], // the routes disappear with the container
	}
}

// config is the plugin's entry in the network configuration.
type config struct {
	Routes []netif.Route `json:"routes"` // keys: dst, gw, mtu, advmss, priority, table, scope
}

// Validate runs before ADD, CHECK and STATUS; its errors reach the runtime with code 7.
func (c config) Validate() error {
	if len(c.Routes) == 0 {
		return &cni.FieldError{
			Key: "routes", Value: c.Routes, Reason: "is empty", Fix: "add a route, or remove the plugin",
		}
	}

	for i, route := range c.Routes {
		var invalid *netif.InvalidRoute
		if errors.As(route.Validate(), &invalid) {
			key := fmt.Sprintf("routes[%d].%s", i, invalid.Key)
			return &cni.FieldError{Key: key, Value: invalid.Value, Reason: invalid.Reason, Fix: invalid.Fix}
		}
	}
	return nil
}

// explainConflict turns a conflict with an existing route into an error that names the configuration key.
func (c config) explainConflict(err error) error {
	var conflict *netif.RouteConflict
	if !errors.As(err, &conflict) {
		return err
	}

	i := slices.IndexFunc(c.Routes, conflict.Route.Equal)
	return &cni.FieldError{Key: fmt.Sprintf("routes[%d].dst", i), Value: conflict.Route.Dst, Reason: conflict.Error(),
		Fix: "remove the route, or use a different priority"}
}

// add adds its routes to the container and to the result of the earlier plugins.
func add(_ context.Context, r *cni.Request[config]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}

	err = ifconfig.InContainer(r, func(_ *netif.Namespace, eth0 netif.Interface) error {
		return eth0.AddRoutes(r.Config.Routes...) // a failed ADD deletes them
	})
	if err != nil {
		return nil, r.Config.explainConflict(err)
	}

	for _, route := range r.Config.Routes {
		result.Routes = append(result.Routes, cni.Route{Dst: route.Dst, GW: route.Via, MTU: route.MTU, AdvMSS: route.AdvMSS,
			Priority: route.Priority, Table: route.Table, Scope: route.Scope})
	}
	return result, nil
}

// del succeeds if there is nothing left to delete, because a runtime may repeat it. By then the netns path may belong
// to another container, whose routes are left alone.
func del(_ context.Context, r *cni.Request[config]) error {
	return ifconfig.InContainer(r, func(_ *netif.Namespace, eth0 netif.Interface) error {
		return eth0.DeleteRoutes(r.Config.Routes...)
	})
}

// check fails if a configured route is missing or has changed since the ADD.
func check(_ context.Context, r *cni.Request[config]) error {
	return ifconfig.InContainer(r, func(_ *netif.Namespace, eth0 netif.Interface) error {
		has, err := eth0.Routes()
		for _, route := range r.Config.Routes {
			if err == nil && !slices.ContainsFunc(has, route.Equal) {
				err = fmt.Errorf("%s has lost its route %s", r.IfName, route)
			}
		}
		return err
	})
}

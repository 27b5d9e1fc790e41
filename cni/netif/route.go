package netif

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"strings"
)

// Defaults of the kernel: see rtnetlink(7), and IP6_RT_PRIO_USER.
const (
	mainTable    = 254
	ipv6Priority = 1024
	globalScope  = 0
	linkScope    = 253
)

// Route is a route of a container. A zero or nil field stands for its default.
type Route struct {
	Dst      netip.Prefix
	Via      netip.Addr // the zero Addr, 0.0.0.0 or "::": Dst is on the link
	MTU      int        // bytes; 0: the MTU of the interface
	AdvMSS   int        // bytes; 0: from the MTU
	Priority int        // lower wins; 0: the kernel's default for the family (IPv4 0, IPv6 1024)
	Table    *int       // nil or 0: main
	Scope    *int       // nil: link without Via, else global; IPv6 ignores it

	// gws is the JSON value of the unsupported key "gws". It is refused by Validate and not while decoding, so that a
	// DEL still gets its routes.
	gws string
}

// UnmarshalJSON reads the keys of a CNI result, so that a configuration can contain a list
// of routes: dst, gw, mtu, advmss, priority, table and scope. The gateway may also have
// the key via. A list of next hops under the key gws is not supported: it makes [Route.Validate] fail.
func (r *Route) UnmarshalJSON(data []byte) error {
	type fields Route
	keys := struct {
		*fields
		GW  netip.Addr
		GWs json.RawMessage
	}{fields: (*fields)(r)}
	if err := json.Unmarshal(data, &keys); err != nil {
		return err
	}

	var hops []any
	isEmptyList := json.Unmarshal(keys.GWs, &hops) == nil && len(hops) == 0
	if !isEmptyList {
		r.gws = string(keys.GWs)
	}

	switch {
	case !keys.GW.IsValid():
	case r.Via.IsValid() && r.Via != keys.GW:
		return errors.New("gw and via name two gateways: keep one of them")
	default:
		r.Via = keys.GW
	}
	return nil
}

// hasGateway returns false for 0.0.0.0, by which DHCP marks a route on the link (RFC 3442).
func (r Route) hasGateway() bool { return r.Via.IsValid() && !r.Via.IsUnspecified() }

// Equal reports whether the kernel treats both as one route: an omitted default equals an
// explicit one.
func (r Route) Equal(other Route) bool { return r.explicit() == other.explicit() }

// String renders the route as ip-route(8) does, without defaults.
func (r Route) String() string {
	var b strings.Builder
	b.WriteString(r.Dst.String())
	if r.hasGateway() {
		fmt.Fprintf(&b, " via %s", r.Via)
	}

	has := r.explicit()
	usual := Route{Dst: r.Dst, Via: r.Via}.explicit()
	for _, field := range []struct {
		name       string
		has, usual int
	}{
		{"mtu", has.mtu, usual.mtu},
		{"advmss", has.advMSS, usual.advMSS},
		{"metric", has.priority, usual.priority},
		{"table", has.table, usual.table},
		{"scope", has.scope, usual.scope},
	} {
		if field.has != field.usual {
			fmt.Fprintf(&b, " %s %d", field.name, field.has)
		}
	}
	return b.String()
}

// explicitRoute is a route with explicit defaults; it is comparable.
type explicitRoute struct {
	dst                                 netip.Prefix
	via                                 netip.Addr
	mtu, advMSS, priority, table, scope int
}

// explicit fills in the defaults, so that routes can be compared. It ignores the scope of an IPv6 route.
func (r Route) explicit() explicitRoute {
	e := explicitRoute{dst: r.Dst, mtu: r.MTU, advMSS: r.AdvMSS, priority: r.Priority, table: mainTable}
	if r.hasGateway() {
		e.via = r.Via
	}
	if r.Table != nil && *r.Table != 0 {
		e.table = *r.Table
	}

	if r.Dst.Addr().Is6() {
		if e.priority == 0 {
			e.priority = ipv6Priority
		}
		return e
	}

	switch {
	case r.Scope != nil:
		e.scope = *r.Scope
	case r.hasGateway():
		e.scope = globalScope
	default:
		e.scope = linkScope
	}
	return e
}

// The kernel silently lowers larger metrics to these values (ip_metrics_convert), in
// bytes.
const (
	maxRouteMTU = 65520
	maxAdvMSS   = 65495
)

// InvalidRoute reports a route that is invalid for every kernel, or that has the unsupported key gws.
type InvalidRoute struct {
	Route  Route
	Key    string // of a configuration or result: "dst", "gw", "mtu", …
	Field  string // of Route: "Dst", "Via", "MTU", …
	Value  any    // of the field
	Reason string // "has host bits set"
	Fix    string // "write 10.5.0.0/16"
}

func (e *InvalidRoute) Error() string {
	return fmt.Sprintf("%s=%v: %s; %s", e.Key, e.Value, e.Reason, e.Fix)
}

// Validate reports the first invalid field, as an [*InvalidRoute]; nil for a valid route.
// It does not send a request to the kernel.
func (r Route) Validate() error {
	if r.gws != "" {
		return &InvalidRoute{
			Route: r, Key: "gws", Field: "Via", Value: r.gws,
			Reason: "is not supported", Fix: `name one gateway with "gw" instead`,
		}
	}

	for _, check := range []func() *InvalidRoute{r.checkDst, r.checkVia, r.checkNumbers} {
		if bad := check(); bad != nil {
			bad.Route = r
			bad.Key = strings.ToLower(bad.Field)
			if bad.Field == "Via" {
				bad.Key = "gw"
			}
			return bad
		}
	}
	return nil
}

func (r Route) checkDst() *InvalidRoute {
	bad := &InvalidRoute{Field: "Dst", Value: r.Dst}
	switch {
	case !r.Dst.IsValid():
		bad.Reason = "is not an address with a prefix length"
		bad.Fix = "write one such as 10.5.0.0/16, or 0.0.0.0/0 for a default route"
	case r.Dst.Addr().Is4In6():
		bad.Reason = "is an IPv4 address written as IPv6"
		bad.Fix = "write the IPv4 address and its own prefix length"
	case r.Dst != r.Dst.Masked():
		bad.Reason = "has host bits set"
		bad.Fix = "write " + r.Dst.Masked().String()
	default:
		return nil
	}
	return bad
}

func (r Route) checkVia() *InvalidRoute {
	bad := &InvalidRoute{Field: "Via", Value: r.Via}
	switch {
	case !r.hasGateway():
		return nil
	case r.Via.Zone() != "":
		bad.Reason = "has an IPv6 zone"
		bad.Fix = "write " + r.Via.WithZone("").String() + ": the route already specifies its interface"
	case r.Via.Is4() != r.Dst.Addr().Is4():
		bad.Reason = fmt.Sprintf("is not of the address family of %s", r.Dst)
		bad.Fix = "use a gateway of the same family"
	case r.Via.IsMulticast():
		bad.Reason = "is not the address of a gateway"
		bad.Fix = "omit it for a destination on the link"
	default:
		return nil
	}
	return bad
}

func (r Route) checkNumbers() *InvalidRoute {
	for _, field := range []struct {
		name  string
		value int
		max   int64
	}{
		{"MTU", r.MTU, maxRouteMTU},
		{"AdvMSS", r.AdvMSS, maxAdvMSS},
		{"Priority", r.Priority, math.MaxUint32},
		{"Table", orZero(r.Table), math.MaxUint32},
		{"Scope", orZero(r.Scope), math.MaxUint8},
	} {
		if field.value < 0 || int64(field.value) > field.max {
			return &InvalidRoute{Field: field.name, Value: field.value,
				Reason: fmt.Sprintf("is not within 0 to %d", field.max), Fix: "omit it for the default"}
		}
	}
	return nil
}

func orZero(p *int) int {
	if p == nil {
		return 0
	}
	return *p
}

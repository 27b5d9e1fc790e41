package hostnet

import (
	"fmt"
	"net/netip"
	"strconv"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

// RouteTaken reports a foreign route that a write would replace.
func RouteTaken(dst netip.Prefix, metric int) error {
	return reconcile.Finding{
		Code: codes.DuplicateRoute, Subject: dst.String(),
		Message: fmt.Sprintf("route to %v: another program's route already has this destination and metric %d", dst, metric),
		Fix:     "remove it, or give it another metric",
	}
}

// DuplicateRoute returns the Pod CIDR if f reports another network's route to it, else the zero prefix.
func DuplicateRoute(f reconcile.Finding) netip.Prefix {
	if f.Code != codes.DuplicateRoute {
		return netip.Prefix{}
	}
	cidr, _ := netip.ParsePrefix(f.Subject) // zero after an error
	return cidr
}

// Wrap returns an error with the text of f, in which [errors.As] finds both f and the cause. Unlike a joined error it
// counts as one fault.
func Wrap(f reconcile.Finding, cause error) error { return &findingError{f, cause} }

type findingError struct {
	reconcile.Finding
	cause error
}

func (w *findingError) Unwrap() error { return w.cause }

func (w *findingError) As(target any) bool {
	f, ok := target.(*reconcile.Finding)
	if ok {
		*f = w.Finding
	}
	return ok
}

// An Obstacle is a setting of a backend that does not fit this host. Each backend has its own error type for it.
type Obstacle struct {
	Code, Subject string

	Key         string // the setting
	Value       any
	Reason, Fix string
}

// Finding returns the obstacle as a finding.
func (o Obstacle) Finding() reconcile.Finding {
	return reconcile.Finding{
		Code: o.Code, Subject: o.Subject, Message: fmt.Sprintf("%s=%v: %s", o.Key, o.Value, o.Reason), Fix: o.Fix,
	}
}

// NoUnderlay reports that no link has the node's address.
func NoUnderlay(own netip.Addr) Obstacle {
	return Obstacle{
		Code: codes.UnderlayAddress, Subject: own.String(), Key: "underlay", Value: own,
		Reason: "no interface on this host has this address",
		Fix: "add the address that the other nodes use to an interface, or correct the node's record; " +
			"behind NAT, the record also needs this host's private address",
	}
}

// MTUTooLarge reports a configured MTU that does not fit into the MTU of a link.
func MTUTooLarge(mtu int, link string, linkMTU, overhead int) Obstacle {
	return Obstacle{
		Code: codes.MTUTooLarge, Subject: link, Key: "mtu", Value: mtu,
		Reason: fmt.Sprintf("the underlay %s has an MTU of %d and the tunnel adds %d", link, linkMTU, overhead),
		Fix:    fmt.Sprintf("use at most %d, or 0 to follow the underlay", InnerMTU(linkMTU, overhead)),
	}
}

// NameTaken reports that a foreign link of the given kind already has the device's name.
func NameTaken(name, kind string) Obstacle {
	return Obstacle{
		Code: codes.DeviceTaken, Subject: name, Key: "device", Value: name,
		Reason: fmt.Sprintf("another program's %s link already has this name", kind),
		Fix:    "remove or rename it, or use another name",
	}
}

// AliasTaken is like [NameTaken] for a link that the backend could take over if it had no alias.
func AliasTaken(name, kind, alias string) Obstacle {
	o := NameTaken(name, kind)
	o.Reason += fmt.Sprintf(", and has the alias %q", alias)
	o.Fix = fmt.Sprintf(`if it is yours, run "ip link set %s alias ''" to have it taken over; otherwise %s`, name, o.Fix)
	return o
}

// VNITaken reports that a foreign VXLAN device has the tunnel's VNI and port. If that has the node's MAC address, the
// caller probably meant to take it over.
func VNITaken(device string, vni, port int, hasOwnMAC bool) Obstacle {
	o := Obstacle{
		Code: codes.VNITaken, Subject: device, Key: "vni", Value: vni,
		Reason: fmt.Sprintf("another program's device %s already uses this VNI on port %d", device, port),
		Fix:    "remove that device, or use another VNI or port on all nodes",
	}
	if hasOwnMAC {
		o.Fix = fmt.Sprintf("if it is yours, configure the device name %s to take it over; otherwise %s", device, o.Fix)
	}
	return o
}

// PortTaken reports another user of the tunnel's UDP port.
func PortTaken(port int, user, fix string) Obstacle {
	return Obstacle{
		Code: codes.PortTaken, Subject: strconv.Itoa(port), Key: "port", Value: port,
		Reason: "UDP port taken by " + user, Fix: fix,
	}
}

package netif

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// ErrNotFound reports that an interface does not exist.
var ErrNotFound = nl.ErrNoLink

// ErrExists reports that an interface of that name already exists.
var ErrExists = errors.New("interface exists")

// ErrWrongKind reports that the interface of that name is not of the required kind, for
// example a bridge.
var ErrWrongKind = errors.New("interface is of another kind")

// AddressConflict reports that an interface has an address that conflicts with a new
// address.
type AddressConflict struct {
	Link   string
	Has    netip.Prefix
	Wanted netip.Prefix
}

func (e *AddressConflict) Error() string {
	return fmt.Sprintf("%s has the address %s, which conflicts with %s", e.Link, e.Has, e.Wanted)
}

// RouteConflict reports that a route cannot be added, or would never be used, because
// the namespace has another route to the same destination.
type RouteConflict struct {
	Route Route  // the wanted route
	Has   Route  // the existing route
	Link  string // the interface of the existing route; empty: none or several
	Kind  string // of the existing route: "unreachable", "multipath", …; empty for a route through one interface
}

func (e *RouteConflict) Error() string {
	has := e.Has.String()
	if e.Kind != "" {
		has = e.Kind + " " + has
	}
	if e.Link != "" {
		has += " through " + e.Link
	}
	return fmt.Sprintf("the route %s conflicts with an existing route: %s", e.Route, has)
}

// LockedError reports that another handle holds a lock.
type LockedError struct {
	Name string
	PID  int // of the process that holds it; 0: not visible from here, as in another container
}

func (e *LockedError) Error() string {
	holder := "by a process that is not visible from here, perhaps in a container"
	if e.PID != 0 {
		holder = fmt.Sprintf("by process %d", e.PID)
	}
	return fmt.Sprintf("the lock %q is held %s", e.Name, holder)
}

package nl

import (
	"errors"
	"syscall"

	"github.com/vishvananda/netlink"
)

var (
	// ErrNotFound means that the link, address, route or setting does not exist.
	ErrNotFound = errors.New("not found")

	// ErrNoLink means that the link of a request does not exist.
	ErrNoLink = errors.New("no such interface")

	// ErrExists means that the kernel already has the object, or an object that
	// excludes it.
	ErrExists = errors.New("already exists")

	// ErrPartial means that a dump was interrupted by changes at each attempt. The
	// returned data is real but may lack entries: it proves presence, never absence.
	ErrPartial = errors.New("dump interrupted, entries may be missing")

	errLinkNotFound = errors.New("link not found")
)

// Error is a failed operation on a kernel object.
type Error struct {
	Op     string // verb and kind: "add route"
	Object string // name of the object: "10.1.2.0/24 dev vxlan0"
	Err    error
}

func (e *Error) Error() string { return e.Op + " " + e.Object + ": " + e.Err.Error() }

// Unwrap returns the errno.
func (e *Error) Unwrap() error { return e.Err }

// Is maps the kernel's errnos and the library's errors to the errors of this package.
func (e *Error) Is(target error) bool {
	switch target {
	case ErrNotFound:
		return absent(e.Err)
	case ErrNoLink:
		return noLink(e.Err)
	case ErrExists:
		return errors.Is(e.Err, syscall.EEXIST)
	default:
		return false
	}
}

// absent reports whether err means that the object does not exist: ENODEV for links,
// ESRCH for routes, ENOENT for neighbors, forwarding entries and files.
func absent(err error) bool {
	return noLink(err) || errors.Is(err, syscall.ESRCH) || errors.Is(err, syscall.ENOENT)
}

func noLink(err error) bool {
	return errors.Is(err, syscall.ENODEV) || errors.Is(err, errLinkNotFound) ||
		errors.As(err, new(netlink.LinkNotFoundError))
}

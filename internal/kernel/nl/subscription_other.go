//go:build !linux

package nl

import (
	"context"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Subscription cannot be created on this platform; see the Linux documentation.
type Subscription struct{}

// Subscribe is not supported on this platform.
func Subscribe(*netns.NS, ...EventKind) (*Subscription, error) { return nil, errUnsupported }

// Receive is not supported on this platform.
func (s *Subscription) Receive(context.Context) ([]Event, error) { return nil, errUnsupported }

// Close does nothing.
func (s *Subscription) Close() error { return nil }

// View cannot be opened on this platform; see the Linux documentation.
type View struct{}

// OpenView is not supported on this platform.
func OpenView() (*View, error) { return nil, errUnsupported }

// Run is not supported on this platform.
func (v *View) Run(context.Context) error { return errUnsupported }

// Close does nothing.
func (v *View) Close() {}

// Subscribe is not supported on this platform.
func (v *View) Subscribe(*netns.NS, ...EventKind) (*Subscription, error) { return nil, errUnsupported }

// Links is not supported on this platform.
func (v *View) Links(*Conn) ([]netlink.Link, error) { return nil, errUnsupported }

// Addrs is not supported on this platform.
func (v *View) Addrs(*Conn, netlink.Link, int) ([]netlink.Addr, error) { return nil, errUnsupported }

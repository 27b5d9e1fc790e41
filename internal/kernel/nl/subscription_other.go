//go:build !linux

package nl

import (
	"context"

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

// SubscribeOthers is not supported on this platform.
func SubscribeOthers(*netns.NS, uint32, ...EventKind) (*Subscription, error) {
	return nil, errUnsupported
}

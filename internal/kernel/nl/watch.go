package nl

import (
	"context"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

type viewKey struct{}

// WithView returns a context that carries a view.
func WithView(ctx context.Context, v *View) context.Context {
	return context.WithValue(ctx, viewKey{}, v)
}

// ViewOf returns the view of a context, or nil. A nil view works too: it asks the kernel.
func ViewOf(ctx context.Context) *View {
	v, _ := ctx.Value(viewKey{}).(*View)
	return v
}

// Watch passes events of these kinds to handle until ctx ends, and then returns nil. The first call has an [Overflow],
// because anything may have changed before. A nil ns is the namespace of the calling thread.
func Watch(ctx context.Context, ns *netns.NS, kinds []EventKind, handle func([]Event)) error {
	s, err := ViewOf(ctx).Subscribe(ns, kinds...)
	if err != nil {
		return err
	}
	defer func() { _ = s.Close() }()
	events := []Event{{Kind: Overflow}}
	for err == nil {
		handle(events)
		events, err = s.Receive(ctx)
	}
	if ctx.Err() != nil {
		return nil
	}
	return err
}

package kubewatch

import (
	"context"
	"sync"

	"k8s.io/apimachinery/pkg/runtime/schema"
)

// A Guest gets the objects of another's [Watcher], which calls it like a [Store]. Its methods must not block.
type Guest interface {
	Convert(Object) any // Convert makes the values for the store, and must not change the object.
	Store[any]
	Report(Failure) // Report follows changes of the store or of the failure.
}

// A Share lets one watch of a whole resource serve several readers. Set its fields before anything runs: an object is
// converted as it arrives and is not kept, so a late guest would need a list of its own.
type Share struct {
	Guests []Guest
	Hosted bool // One of the agent's sources watches the resource, with a context from Offer.

	resource schema.GroupVersionResource
	turn     chan struct{} // It is full while a guest watches for all.
}

// Shares holds the shares of one cluster. The zero value is empty. It has no exported method, so that a public type can
// embed it, and other packages can reach it by [ShareOf].
type Shares struct{ byResource sync.Map }

func (s *Shares) all() *sync.Map { return &s.byResource }

// An Owner embeds [Shares].
type Owner interface{ all() *sync.Map }

// ShareOf returns the share of a resource.
func ShareOf(owner Owner, r schema.GroupVersionResource) *Share {
	share, _ := owner.all().LoadOrStore(r, &Share{resource: r, turn: make(chan struct{}, 1)})
	return share.(*Share)
}

// Host is [ShareOf] for a source that promises to watch the resource as long as the agent runs.
func Host(owner Owner, r schema.GroupVersionResource) *Share {
	share := ShareOf(owner, r)
	share.Hosted = true
	return share
}

type guestsKey schema.GroupVersionResource

// Offer returns a context with which a [Watcher] of the resource also serves the guests. Only one such watcher may run
// at a time. It must have no selector, and must want all objects.
func (s *Share) Offer(ctx context.Context) context.Context {
	return context.WithValue(ctx, guestsKey(s.resource), s.Guests)
}

// Serve runs a watcher only for the guests, until ctx ends. It waits while another call does so.
func (s *Share) Serve(ctx context.Context, w *Watcher[any]) {
	select {
	case s.turn <- struct{}{}:
		w.Run(s.Offer(ctx), discard{}, func(Failure) {})
		<-s.turn
	case <-ctx.Done():
	}
}

// discard is the store of a watcher that only has guests.
type discard struct{}

func (discard) Replace([]any, string) {}
func (discard) Set(any) bool          { return false }
func (discard) Delete(any) bool       { return false }

// guestsOf returns the guests that ctx offers to a watcher of r.
func guestsOf(ctx context.Context, r Resource) []Guest {
	guests, _ := ctx.Value(guestsKey{Group: r.Group, Version: r.Version, Resource: r.Name}).([]Guest)
	return guests
}

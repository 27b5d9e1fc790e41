package opaque

import "github.com/cnikit/cnikit/reconcile"

// Table is the type for a struct field that holds a *[reconcile.Table].
type Table[K comparable, V any] interface {
	reconcile.Target

	Set(key K, value V)
	Amend(changed map[K]V, missing []K)
	Replace(desired map[K]V)
	Synced() bool
}

var _ Table[string, string] = (*reconcile.Table[string, string])(nil)

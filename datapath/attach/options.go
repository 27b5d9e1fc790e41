package attach

import "github.com/cilium/ebpf"

// LoadOptions change how [Attachment.Load] loads a plan. The zero value loads with cilium/ebpf and keeps the maps.
type LoadOptions struct {
	// Collection is passed to the loader. Load adds the maps of the active generation to a copy of its MapReplacements;
	// the caller's entries take precedence.
	Collection ebpf.CollectionOptions

	// Loader loads the built collection, and has to use the MapReplacements. The generation owns the result. The default
	// is [ebpf.NewCollectionWithOptions].
	Loader func(*ebpf.CollectionSpec, ebpf.CollectionOptions) (*ebpf.Collection, error)

	// Fresh names maps of the built collection that are not carried over.
	Fresh []string

	// FreshIfIncompatible creates a new map if the type, sizes or flags of a map have changed. By default Load fails with
	// [ebpf.ErrMapIncompatible], so that the data is not lost by accident.
	FreshIfIncompatible bool
}

package bpf

import (
	"os"
	"reflect"
	"slices"
	"sync"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

//nolint:gochecknoglobals // a process has one kernel, and its loads have no other value in common
var kernelTypes typeCache

// KernelTypes returns the cache of the kernel's BTF that all loads share. Without it, cilium/ebpf parses megabytes
// for each program with a CO-RE relocation or a kfunc. Call it for each load instead of keeping the result.
func KernelTypes() *btf.Cache { return kernelTypes.get("/sys/kernel/btf") }

// WithKernelTypes returns the options with the cache of [KernelTypes], unless they have their own.
func WithKernelTypes(o ebpf.CollectionOptions) ebpf.CollectionOptions {
	if cache := CacheOf(&o); *cache == nil {
		*cache = KernelTypes()
	}
	return o
}

// CacheOf returns the address of the options' BTF cache. The field is in CollectionOptions up to cilium/ebpf v0.22, and
// in ProgramOptions after that. Importers choose the version, so naming the field would break the build for some.
func CacheOf(o *ebpf.CollectionOptions) **btf.Cache {
	field := reflect.ValueOf(&o.Programs).Elem().FieldByName("Cache")
	if !field.IsValid() {
		field = reflect.ValueOf(o).Elem().FieldByName("Cache")
	}

	if !field.IsValid() || field.Type() != reflect.TypeFor[*btf.Cache]() {
		return new(*btf.Cache) // it has changed again, and loads without a cache are only slower
	}
	return field.Addr().Interface().(**btf.Cache)
}

// NewProgram is [ebpf.NewProgram] with [KernelTypes], which cilium/ebpf v0.22 accepts only for a collection.
func NewProgram(spec *ebpf.ProgramSpec) (*ebpf.Program, error) {
	single := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{spec.Name: spec}}
	c, err := ebpf.NewCollectionWithOptions(single, WithKernelTypes(ebpf.CollectionOptions{}))
	if err != nil {
		return nil, WithReason(err)
	}
	return c.Programs[spec.Name], nil
}

// A typeCache replaces its cache when a module is loaded or unloaded. A [btf.Cache] lists the modules only once, so it
// would never find the types of a later one.
type typeCache struct {
	mu      sync.Mutex
	cache   *btf.Cache
	modules []os.DirEntry
}

func (c *typeCache) get(dir string) *btf.Cache {
	c.mu.Lock()
	defer c.mu.Unlock()

	modules, _ := os.ReadDir(dir) // a load that needs BTF reports the error
	sameName := func(a, b os.DirEntry) bool { return a.Name() == b.Name() }
	if c.cache == nil || !slices.EqualFunc(modules, c.modules, sameName) {
		c.cache = btf.NewCache()
		c.modules = modules
	}
	return c.cache
}

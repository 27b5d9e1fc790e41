package bpf

import (
	"os"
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

// NewProgram is [ebpf.NewProgram] with [KernelTypes], which the library accepts only for a collection.
func NewProgram(spec *ebpf.ProgramSpec) (*ebpf.Program, error) {
	single := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{spec.Name: spec}}
	c, err := ebpf.NewCollectionWithOptions(single, ebpf.CollectionOptions{Cache: KernelTypes()})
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

package ipamtest

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

func TestSharedAllocatorCatchesEachFault(t *testing.T) {
	const add, del, gc = "add/no address twice", "del/keeps the leases of another node",
		"gc/keeps the leases of another node"
	for name, c := range map[string]struct {
		a, b   string
		apart  bool // each node has its own store
		broken []string
	}{
		"sound":            {a: "a", b: "b"},
		"no names":         {broken: []string{add, del, gc}},
		"the same name":    {a: "localhost", b: "localhost", broken: []string{add, del, gc}},
		"one lacks a name": {a: "a", broken: []string{del}},
		"two stores":       {a: "a", b: "b", apart: true, broken: []string{add}},
	} {
		for _, r := range nodeRules() {
			store := ipam.NewMemory(ipam.MemoryOptions{})
			a, err := ipam.NewPool(store, ipam.PoolOptions{Node: c.a}, set("10.1.0.0/24"))
			require.NoError(t, err)
			if c.apart {
				store = ipam.NewMemory(ipam.MemoryOptions{})
			}
			b, err := ipam.NewPool(store, ipam.PoolOptions{Node: c.b}, set("10.1.0.0/24"))
			require.NoError(t, err)

			err = r.check(t.Context(), a, b)
			if slices.Contains(c.broken, r.name) {
				assert.Error(t, err, "%s: %s", name, r.name)
			} else if c.broken == nil {
				assert.NoError(t, err, r.name)
			}
		}
	}
}

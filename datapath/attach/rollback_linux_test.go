package attach_test

import (
	"errors"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/attach"
)

func TestRollbackKeepsWritesToCopiedMaps(t *testing.T) {
	t.Parallel()
	a := temporary(t)
	activate := func(entries uint32, variables map[string]byte) *ebpf.Collection {
		g := must(a.Load(bare(t, withVariables(withMap(hash(entries, nil)), variables)), attach.LoadOptions{}))(t)
		require.NoError(t, g.Activate(nil))
		return g.Collection
	}
	old := activate(2, map[string]byte{"count": 0, "limit": 5})
	require.NoError(t, old.Maps["state"].Put(uint32(1), uint64(1)))
	require.NoError(t, old.Maps["state"].Put(uint32(2), uint64(1)))

	next := activate(4, map[string]byte{"added": 0, "count": 0, "limit": 6})
	state := next.Maps["state"]
	require.NoError(t, state.Delete(uint32(1)))
	require.NoError(t, errors.Join(state.Put(uint32(2), uint64(2)), state.Put(uint32(3), uint64(3))))
	require.NoError(t, next.Variables["count"].Set(uint32(7)))

	require.NoError(t, a.Rollback())
	assert.ErrorIs(t, old.Maps["state"].Lookup(uint32(1), new(uint64)), ebpf.ErrKeyNotExist)
	assert.EqualValues(t, 2, lookup[uint64](t, old.Maps["state"], 2))
	assert.EqualValues(t, 3, lookup[uint64](t, old.Maps["state"], 3))
	assert.EqualValues(t, 7, valueOf(t, old.Variables["count"]))
	assert.EqualValues(t, 5, valueOf(t, old.Variables["limit"]), "nobody has changed it")

	require.NoError(t, old.Maps["state"].Put(uint32(2), uint64(4)))
	require.NoError(t, a.Rollback())
	assert.EqualValues(t, 4, lookup[uint64](t, state, 2))

	require.NoError(t, errors.Join(state.Put(uint32(4), uint64(1)), state.Put(uint32(5), uint64(1))))
	require.NoError(t, state.Put(uint32(3), uint64(5)))
	require.NoError(t, a.Rollback(), "although the entries do not fit")
	assert.EqualValues(t, 5, lookup[uint64](t, old.Maps["state"], 3))
}

package mapstate

import (
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestDeletedEntriesMakeRoomInASmallerMap(t *testing.T) {
	testenv.BPF(t)
	newHash := func(size uint32) *ebpf.Map {
		m, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Hash, KeySize: 1, ValueSize: 1, MaxEntries: size})
		require.NoError(t, err)
		t.Cleanup(func() { _ = m.Close() })
		return m
	}
	c := &entryCopier{from: newHash(2), to: newHash(1), copied: map[string]uint64{}}
	first, second := []byte{1}, []byte{2}
	require.NoError(t, c.from.Put(first, first))
	require.NoError(t, c.run())

	require.NoError(t, c.from.Delete(first))
	require.NoError(t, c.from.Put(second, second))
	require.NoError(t, c.run())
	value, err := c.to.LookupBytes(second)
	require.NoError(t, err)
	require.Equal(t, second, value)

	require.NoError(t, c.from.Put(first, first))
	require.ErrorIs(t, c.run(), ebpf.ErrMapIncompatible)
}

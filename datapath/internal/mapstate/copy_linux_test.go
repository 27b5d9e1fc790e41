package mapstate

import (
	"encoding/binary"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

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

func TestLongerPrefixIsCopiedUnderAShorterOne(t *testing.T) {
	testenv.BPF(t)
	newTrie := func(size uint32) *ebpf.Map {
		m, err := ebpf.NewMap(&ebpf.MapSpec{
			Type: ebpf.LPMTrie, KeySize: 5, ValueSize: 1, MaxEntries: size, Flags: unix.BPF_F_NO_PREALLOC,
		})
		require.NoError(t, err)
		t.Cleanup(func() { _ = m.Close() })
		return m
	}
	prefix := func(bits uint32) []byte { return append(binary.NativeEndian.AppendUint32(nil, bits), 0) }
	c := &entryCopier{from: newTrie(4), to: newTrie(8), copied: map[string]uint64{}}
	require.NoError(t, c.from.Put(prefix(0), []byte{1}))
	require.NoError(t, c.run())

	require.NoError(t, c.from.Put(prefix(4), []byte{2}))
	require.NoError(t, c.from.Put(prefix(8), []byte{3}))
	require.NoError(t, c.to.Put(prefix(8), []byte{4}), "a write of the new program wins")
	require.NoError(t, c.run())

	for bits, want := range map[uint32]byte{0: 1, 4: 2, 8: 4} {
		value, err := c.to.LookupBytes(prefix(bits))
		require.NoError(t, err)
		require.Equal(t, []byte{want}, value, "/%d", bits)
	}
}

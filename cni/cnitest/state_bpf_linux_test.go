package cnitest

import (
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// attachable loads "return 0" with the name "left".
func attachable(t *testing.T, kind, attach uint32) uint32 {
	t.Helper()
	var pins runtime.Pinner
	defer pins.Unpin()
	fd, ok := bpf(unix.BPF_PROG_LOAD, &struct {
		kind, count    uint32
		code, license  uint64
		_              [3]uint64
		name           [16]byte
		device, attach uint32
	}{
		kind: kind, count: 2, code: pinned(&pins, &[16]byte{0: 0xb7, 8: 0x95}), license: pinned(&pins, new(byte)),
		name: [16]byte{'l', 'e', 'f', 't'}, attach: attach,
	})
	require.True(t, ok)
	t.Cleanup(func() { _ = unix.Close(fd) })
	return uint32(fd)
}

// seen returns the effect of a change on the state of a new namespace.
func seen(t *testing.T, change func(*Namespace) bool, dirs ...string) string {
	t.Helper()
	n, err := NewNamespace()
	require.NoError(t, err)
	defer n.Close()
	before, err := n.State(dirs...)
	require.NoError(t, err)
	done := false
	require.NoError(t, n.Do(func() error { done = change(n); return nil }))
	require.True(t, done)
	after, err := n.State(dirs...)
	require.NoError(t, err)
	return before.Diff(after)
}

func TestStateSeesPins(t *testing.T) {
	testenv.RealRoot(t)
	if !testenv.OwnMounts(t) {
		return
	}
	dir, program := t.TempDir(), attachable(t, unix.BPF_PROG_TYPE_SCHED_CLS, 0)
	require.NoError(t, unix.Mount("bpf", dir, "bpf", 0, ""))
	defer func() { _ = unix.Unmount(dir, unix.MNT_DETACH) }()
	require.Equal(t, "+ file "+dir+"/left -rw-------", seen(t, func(*Namespace) bool {
		var pins runtime.Pinner
		defer pins.Unpin()
		path, _ := unix.BytePtrFromString(dir + "/left")
		_, ok := bpf(unix.BPF_OBJ_PIN, &struct {
			path      uint64
			fd, flags uint32
		}{path: pinned(&pins, path), fd: program})
		return ok
	}, dir))
}

func TestStateSeesProgramsOfTheNamespace(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.RealRoot(t)
	program := attachable(t, unix.BPF_PROG_TYPE_SK_LOOKUP, unix.BPF_SK_LOOKUP)
	require.Regexp(t, `^\+ bpf sk_lookup name left tag \w+$`, seen(t, func(n *Namespace) bool {
		fd, ok := bpf(unix.BPF_LINK_CREATE, &[3]uint32{program, uint32(n.ns.Fd()), unix.BPF_SK_LOOKUP})
		if ok {
			t.Cleanup(func() { _ = unix.Close(fd) })
		}
		return ok
	}))
}

package extension_test

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// countingByDefault is counting for a release without PinDir.
func countingByDefault(t *testing.T, v release) (*rig, *process) {
	r := newRig(t, extension.Options{Interval: 50 * time.Millisecond})
	p := r.run("meter", v)
	r.register(extension.Extension{Name: "meter", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	require.NoError(t, p.flows().Put(uint32(0), [2]uint64{7, 7000}))
	return r, p
}

// restart replaces the process, and checks that the new one has the data.
func (r *rig) restart(p *process, v release) *process {
	r.t.Helper()
	p.stop()
	p = r.run("meter", v)
	require.NoError(r.t, r.outcome(p))
	require.Equal(r.t, [2]uint64{7, 7000}, p.flow(r.t, 0))
	return p
}

func TestBothMapsAreKeptWithoutPinDir(t *testing.T) {
	t.Parallel()
	v := release{NoPinDir: true}
	r, p := countingByDefault(t, v)
	p = r.restart(p, v)

	v.Entries = 4
	p = r.restart(p, v)

	r.stop()
	r.start()
	require.NoError(t, r.attach("a"))
	p = r.restart(p, v)

	require.ErrorContains(t, r.outcome(r.run("meter", release{NoPinDir: true, Variant: swapped})), "values have changed")
	r.verdict("a")
	require.Equal(t, [2]uint64{8, 7000}, p.flow(t, 0))
}

func TestGuestHostKeepsMapsWhileRegistered(t *testing.T) {
	testenv.InGuest(t)
	v := release{NoPinDir: true}
	r, p := countingByDefault(t, v)
	dir := r.options.Root + "/maps/meter"
	pinned := func() bool { _, err := os.Stat(dir + "/cnikit-record"); return err == nil }

	_ = os.RemoveAll(r.options.Root + "/maps") // the host may be faster
	r.eventually(pinned)
	p = r.restart(p, v)

	r.unregister("meter")
	r.eventually(func() bool { return r.files("maps") == 0 })
	p.stop()
	p = r.run("meter", v)
	r.register(extension.Extension{Name: "meter", Policy: extension.Always})
	require.NoError(t, r.outcome(p))
	require.ErrorIs(t, p.flows().Lookup(uint32(0), new([2]uint64)), ebpf.ErrKeyNotExist)

	r.stop()
	require.NoError(t, extension.Remove(t.Context(), r.options.Root))
	require.NoDirExists(t, r.options.Root)
}

// Neither Cilium nor an earlier host offers a directory.
func TestGuestMapsAreKeptWithoutTheHostsDirectory(t *testing.T) {
	testenv.InGuest(t)
	var upgraded atomic.Bool
	hide := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if w, ok := request.(*wire.InstrumentRequest); ok && !upgraded.Load() {
			w.MapDir = ""
		}
		return next(ctx, request)
	}
	v := release{NoPinDir: true, GRPC: []grpc.ServerOption{grpc.ChainUnaryInterceptor(hide)}}
	r, p := countingByDefault(t, v)
	p = r.restart(p, v)

	upgraded.Store(true)
	r.restart(p, v)

	dirs := must(filepath.Glob(filepath.Dir(r.options.Root) + "/cnikit-extension-*"))(t)
	require.Len(t, dirs, 1)
	require.NoError(t, os.Chown(dirs[0], 1000, -1))
	require.ErrorContains(t, r.outcome(r.run("meter", v)), "set Server.PinDir")
}

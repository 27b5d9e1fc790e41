package attach

import (
	"io/fs"
	"os"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A generation that comes and goes during a read leaves the names in the directory as they were.
func TestListWhileAnActivationIsUndone(t *testing.T) {
	testenv.BPF(t)
	testenv.Root(t)
	a, err := OpenTemporary()
	require.NoError(t, err)
	defer a.Close()
	array, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	require.NoError(t, err)
	defer array.Close()
	point := TailCall{Array: a.mount.Name() + "/array"}
	require.NoError(t, array.Pin(point.Array))
	program := &ebpf.ProgramSpec{
		Name: "p", Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Return()},
	}
	plan, err := datapath.NewPlan(&ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"p": program}},
		nil, datapath.Options{})
	require.NoError(t, err)
	_, err = a.Apply(plan, Points{point: "p"})
	require.NoError(t, err)
	want, err := a.Status()
	require.NoError(t, err)

	t.Run("its pins are gone before each read of them", func(t *testing.T) {
		got, err := snapshot(a.dir, func(files []fs.DirEntry) (Status, error) {
			require.NoError(t, os.Mkdir(a.dir+"/2-activating", 0o700))
			defer os.Remove(a.dir + "/2-activating")
			return readStatus(a.name, a.dir, files)
		})
		require.NoError(t, err)
		require.Equal(t, want, got)
	})
	t.Run("its program is at the point", func(t *testing.T) {
		reads := 0
		got, err := snapshot(a.dir, func(files []fs.DirEntry) (Status, error) {
			reads++
			if reads > 1 {
				return readStatus(a.name, a.dir, files)
			}
			reader := &Attachment{name: a.name, dir: a.dir}
			require.NoError(t, reader.read())
			g, err := a.Load(plan, LoadOptions{})
			require.NoError(t, err)
			require.NoError(t, g.Activate(nil))
			defer func() {
				require.NoError(t, a.Rollback())
				require.NoError(t, Retire(a))
			}()
			return reader.status()
		})
		require.NoError(t, err)
		require.Equal(t, want, got)
	})
	t.Run("a lasting fault is reported", func(t *testing.T) {
		require.NoError(t, os.Mkdir(a.dir+"/9-activating", 0o700))
		_, err := List(a.mount.Name())
		require.ErrorIs(t, err, fs.ErrNotExist)
	})
}

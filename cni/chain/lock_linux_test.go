package chain

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// pausing returns a kit whose ADD of container c1, and whose GC, each wait for a value on the channel.
func pausing(t *testing.T) (*kit, chan<- bool) {
	k, resume := newKit(t, false, map[string]script{"a": nil}), make(chan bool)
	k.Executor = hook{k.Executor, func(_ context.Context, inv cni.Invocation) {
		if inv.Command == cni.CommandAdd && inv.ContainerID == "c1" || inv.Command == cni.CommandGC {
			<-resume
		}
	}}
	return k, resume
}

// settle gives all waiting operations time to take a free lock.
func settle() { time.Sleep(5 * lockPause); synctest.Wait() }

func TestOneOperationPerContainer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, resume := pausing(t)
		l := conflist(t, "1.1.0", "a")
		go func() { assert.NoError(t, k.attach(t.Context(), l, "c1")) }()
		settle()
		go func() {
			assert.NoError(t, k.Del(t.Context(), otherNetwork(t), Attachment{ContainerID: "c1", IfName: "net1"}))
		}()
		limited, cancel := context.WithTimeout(t.Context(), 5*lockPause)
		defer cancel()
		err := k.Check(limited, l, pod())
		assert.ErrorIs(t, err, context.DeadlineExceeded)
		assert.ErrorContains(t, err, "lock container c1")
		assert.Empty(t, k.order())
		assert.NoError(t, k.attach(t.Context(), l, "c2"), "another container does not wait")
		resume <- true
		settle()
		assert.Equal(t, []string{"ADD a", "ADD a", "DEL a"}, k.order())
		left, _ := filepath.Glob(filepath.Join(k.Runner.dir(locksDir), containerPrefix+"*"))
		assert.Empty(t, left)
	})
}

func TestGCRunsAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, resume := pausing(t)
		l := conflist(t, "1.1.0", "a")
		go func() { assert.NoError(t, k.attach(t.Context(), l, "c1")) }()
		settle()
		go func() {
			assert.NoError(t, k.GCFunc(t.Context(), l, func(context.Context) ([]cni.Attachment, error) {
				assert.Len(t, k.seen(), 1, "GC waits for the running ADD")
				return nil, nil
			}))
		}()
		settle()
		go func() { assert.NoError(t, k.attach(t.Context(), otherNetwork(t), "c2")) }()
		settle()
		assert.Empty(t, k.seen(), "a new ADD does not overtake the waiting GC")
		resume <- true
		settle()
		assert.NoError(t, k.Status(t.Context(), l))
		resume <- true
		settle()
		calls := k.seen()
		require.Equal(t, []string{"ADD a", "STATUS a", "GC a", "ADD a"}, k.order())
		assert.JSONEq(t, `[{"containerID":"c1","ifname":"eth0"}]`, calls[2].key(t, "cni.dev/valid-attachments"),
			"its ADD ended during the wait")
	})
}

// TestMetaPluginSharesTheCache runs a second network from inside a plugin, which must not wait for its caller.
func TestMetaPluginSharesTheCache(t *testing.T) {
	for _, executed := range []bool{false, true} {
		k := newKit(t, false, map[string]script{"a": nil, "meta": nil})
		limited, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		inner := k.Runner
		k.Executor = hook{k.Executor, func(ctx context.Context, inv cni.Invocation) {
			if executed { // another process has the variable, but not the context
				ctx = limited
				t.Setenv("CNI_COMMAND", string(inv.Command))
				defer t.Setenv("CNI_COMMAND", "")
			}
			var err error
			switch inv.Command {
			case cni.CommandAdd:
				_, err = inner.Add(ctx, otherNetwork(t), pod())
			case cni.CommandDel:
				err = inner.Del(ctx, otherNetwork(t), pod())
			default:
				err = inner.GC(ctx, otherNetwork(t), nil)
			}
			assert.NoError(t, err)
		}}
		l := conflist(t, "1.1.0", "meta")
		require.NoError(t, k.attach(limited, l, "c1"))
		require.NoError(t, k.GC(limited, l, nil))
		assert.Equal(t, []string{"ADD a", "ADD meta", "DEL a", "DEL meta", "GC a", "GC meta"}, k.order())
	}
}

func TestWithoutLockFiles(t *testing.T) {
	l := conflist(t, "1.1.0", "a")
	k := added(t, false, l, map[string]script{"a": nil})
	require.NoError(t, os.RemoveAll(k.Runner.dir(locksDir)))
	require.NoError(t, os.WriteFile(k.Runner.dir(locksDir), nil, 0o600))
	require.ErrorContains(t, k.attach(t.Context(), l, "c2"), "cache directory")
	require.ErrorContains(t, k.GC(t.Context(), l, nil), "cache directory")
	require.NoError(t, k.Check(t.Context(), l, pod()))
	require.NoError(t, k.Del(t.Context(), l, pod()))
	assert.Equal(t, []string{"CHECK a", "DEL a"}, k.order())
}

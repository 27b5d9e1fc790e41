package chain

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// The first DEL frees the address. A plugin that got it again might remove the rules of its next holder.
func TestRepeatedDelOfADeadContainer(t *testing.T) {
	l := abc(t, "1.0.0")
	failed := func(t *testing.T, a Attachment) (*kit, script) {
		b := script{cni.CommandDel: {Code: cni.CodeInternal, Msg: "no namespace"}}
		k, _ := writingLibcni(t, map[string]script{"a": nil, "b": b, "c": nil})
		k.BestEffortDel = a.NetNS == os.DevNull
		_, err := k.Add(t.Context(), l, a)
		require.NoError(t, err)
		require.Error(t, k.Del(t.Context(), l, a))
		k.forget()
		return k, b
	}

	t.Run("runs only the failed plugin", func(t *testing.T) {
		k, b := failed(t, pod())
		require.Error(t, k.GC(t.Context(), l, nil))
		clear(b)
		require.NoError(t, k.Del(t.Context(), l, pod()))

		assert.Contains(t, k.seen()[1].key(t, "prevResult"), "10.0.0.2")
		assert.Equal(t, []string{"DEL b", "DEL b"}, k.order())
		assert.Empty(t, namesIn(t, k.Runner.dir(progressDir)))
	})
	t.Run("starts over while the container runs", func(t *testing.T) {
		k, _ := failed(t, runningPod())
		require.Error(t, k.Del(t.Context(), l, runningPod()))
		assert.Equal(t, []string{"DEL c", "DEL b", "DEL a"}, k.order())
	})
	t.Run("starts over for a new ADD", func(t *testing.T) {
		k, b := failed(t, pod())
		require.NoError(t, k.cache().remove(key{"net", "c1", "eth0"}))
		require.NoError(t, k.attach(t.Context(), l, "c1"))
		k.forget()

		clear(b)
		require.NoError(t, k.Del(t.Context(), l, pod()))
		assert.Equal(t, []string{"DEL c", "DEL b", "DEL a"}, k.order())
	})
	t.Run("is forgotten with the record", func(t *testing.T) {
		k, _ := failed(t, pod())
		require.NoError(t, k.cache().remove(key{"net", "c1", "eth0"}))
		require.NoError(t, k.GC(t.Context(), l, nil))
		assert.Empty(t, namesIn(t, k.Runner.dir(progressDir)))
	})
}

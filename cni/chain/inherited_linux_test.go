package chain

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// multus is a Multus that runs on this package. It has listed the networks of a new pod in its file: net on eth0, and
// other on net1.
type multus struct {
	*kit
	plugin     script
	eth0, net1 Attachment
	file, text string
}

func newMultus(t *testing.T) *multus {
	m := &multus{plugin: script{}}
	m.text = fmt.Sprintf(`[{"Bytes":%s},{"Bytes":%s}]`, storedConfig("net"), storedConfig("other"))
	m.kit = newKit(t, false, map[string]script{"a": m.plugin})
	m.LibcniDirs = []string{writeFiles(t, map[string]string{"c1": m.text})}
	m.file = filepath.Join(m.LibcniDirs[0], "c1")

	path := filepath.Join(t.TempDir(), "c1")
	mountNamespace(t, path)
	m.eth0 = Attachment{ContainerID: "c1", NetNS: path, IfName: "eth0"}
	m.net1 = Attachment{ContainerID: "c1", NetNS: path, IfName: "net1"}
	return m
}

// add runs an ADD, which must leave the file alone whatever its outcome.
func (m *multus) add(l *List, a Attachment) error {
	m.t.Helper()
	_, addErr := m.Add(m.t.Context(), l, a)

	text, err := os.ReadFile(m.file)
	require.NoError(m.t, err)
	require.Equal(m.t, m.text, string(text))
	return addErr
}

func TestAddOfANetworkThatMultusHasListed(t *testing.T) {
	if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
		return
	}
	testenv.Kernel(t, testenv.Veth)
	l, refusal := conflist(t, "1.0.0", "a"), reply{Code: cni.CodeInternal, Msg: "no"}

	t.Run("a pod's life", func(t *testing.T) {
		m := newMultus(t)
		require.NoError(t, m.add(l, m.eth0))
		require.NoError(t, m.add(otherNetwork(t), m.net1))
		require.NoError(t, m.Check(t.Context(), l, m.eth0))
		require.Equal(t, []string{"ADD a", "ADD a", "CHECK a"}, m.order())

		require.NoError(t, m.GC(t.Context(), otherNetwork(t), []cni.Attachment{{ContainerID: "c1", IfName: "net1"}}))
		require.Equal(t, []string{"GC a"}, m.order())

		require.NoError(t, m.Del(t.Context(), otherNetwork(t), m.net1))
		require.NoError(t, m.Del(t.Context(), l, m.eth0))
		for _, c := range m.seen() {
			assert.Contains(t, c.key(t, "prevResult"), "10.0.0.2")
		}
		assert.Empty(t, m.keys())
	})
	t.Run("a failed ADD leaves no record", func(t *testing.T) {
		m := newMultus(t)
		m.plugin[cni.CommandAdd] = refusal
		require.ErrorAs(t, m.add(l, m.eth0), new(*PluginError))
		assert.Empty(t, namesIn(t, m.cache().dir))
	})
	t.Run("after a failed rollback", func(t *testing.T) {
		m := newMultus(t)
		m.plugin[cni.CommandAdd], m.plugin[cni.CommandDel] = refusal, refusal
		require.ErrorAs(t, m.add(l, m.eth0), new(*RollbackError))

		clear(m.plugin)
		require.NoError(t, m.add(l, m.eth0))
		assert.Equal(t, []string{"ADD a", "DEL a", "DEL a", "ADD a"}, m.order())
	})
	t.Run("after a reboot", func(t *testing.T) {
		for _, next := range []*List{l, otherNetwork(t)} {
			m := newMultus(t)
			require.NoError(t, m.add(l, m.eth0))

			mountNamespace(t, m.eth0.NetNS)
			require.NoError(t, m.add(next, m.eth0))
			assert.Equal(t, []string{"ADD a", "DEL a", "ADD a"}, m.order())
		}
	})
	t.Run("the file assumes another network for the interface", func(t *testing.T) {
		m := newMultus(t)
		require.NoError(t, m.add(otherNetwork(t), m.eth0))
	})
	t.Run("the interface exists", func(t *testing.T) {
		m := newMultus(t)
		mountNamespace(t, m.eth0.NetNS, ownMAC)
		require.ErrorIs(t, m.add(l, m.eth0), ErrAttached)
		require.ErrorIs(t, m.add(otherNetwork(t), m.eth0), ErrAttached)
		assert.Empty(t, m.order())
	})
	t.Run("a damaged file knows the attachment too", func(t *testing.T) {
		for _, name := range []string{"attachments/net@c1@eth0.json", "results/net-c1-eth0"} {
			m := newMultus(t)
			m.CacheDir = writeFiles(t, map[string]string{name: ""})
			m.LibcniDirs = append(m.LibcniDirs, m.CacheDir)
			require.ErrorIs(t, m.add(l, m.eth0), ErrAttached)
			assert.Empty(t, m.order())
		}
	})
}

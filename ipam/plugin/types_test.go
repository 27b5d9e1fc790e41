package plugin

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
)

func TestAnotherTypeIsRecognizedByItsADD(t *testing.T) {
	over := func(store func(*cni.Request[Config]) (ipam.Store, error)) cni.Plugin[Config] {
		return Over("acme-ipam", func(r *cni.Request[Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
			s, err := store(r)
			require.NoError(t, err)
			return ipam.NewPool(s, ipam.PoolOptions{}, sets...)
		})
	}
	inDirectory := func(r *cni.Request[Config]) (ipam.Store, error) { return r.Config.Store(r.Network) }
	inMemory := func(*cni.Request[Config]) (ipam.Store, error) { return ipam.NewMemory(ipam.MemoryOptions{}), nil }

	for name, c := range map[string]struct {
		plugin cni.Plugin[Config]
		want   bool
	}{"renamed": {Plugin(), true}, "over the store": {over(inDirectory), true}, "elsewhere": {over(inMemory), false}} {
		t.Run(name, func(t *testing.T) {
			n := newNetwork(t)
			n.add(t, "former", n.config(`"subnet":"10.9.0.0/24"`))
			n.handler = c.plugin.Handler()

			text := strings.Replace(n.config(`"subnet":"10.1.0.0/30"`), Type, "acme-ipam", 1)
			var config Config
			require.NoError(t, json.Unmarshal([]byte(text), &config))
			assert.False(t, config.UsesStore("net"), "the directory is that of a former plugin")

			n.add(t, "web", text)
			assert.Equal(t, c.want, config.UsesStore("net"))
			assert.False(t, config.UsesStore("other"))
			assert.Equal(t, c.want, CheckFree(t.Context(), []byte(text)) != nil)

			usage, err := Usage(t.Context(), []byte(text))
			require.NoError(t, err)
			assert.Equal(t, c.want, len(usage) == 1)
		})
	}
}

// The range may have filled up under a version that recorded no type.
func TestAFailedADDRecordsTheType(t *testing.T) {
	n := newNetwork(t)
	text := strings.Replace(n.config(`"subnet":"10.1.0.0/30"`), Type, "acme-ipam", 1)
	n.add(t, "web", text)
	require.NoError(t, os.RemoveAll(filepath.Join(n.dataDir, ".cnikit")))

	_, err := n.call(t, cni.CommandAdd, "db", text)
	require.Error(t, err)
	require.ErrorIs(t, CheckFree(t.Context(), []byte(text)), ipam.ErrExhausted)
}

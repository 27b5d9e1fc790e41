package chain

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The tests in internal/test/interop take over files that the real libraries wrote. These tests have the rare files.

const oldResult = `{"cniVersion":"0.4.0","ips":[{"version":"4","address":"10.0.0.9/24"}]}`

// inheriting returns a kit that takes over a directory with the files.
func inheriting(t *testing.T, files map[string]string) *kit {
	k := newKit(t, false, map[string]script{"a": nil, "b": nil})
	k.LibcniDirs = []string{filepath.Join(t.TempDir(), "absent"), writeFiles(t, files)}
	return k
}

// storedConfig returns a configuration as both programs store it, in base64.
func storedConfig(network string) string {
	text, _ := json.Marshal([]byte(`{"cniVersion":"0.4.0","name":"` + network +
		`","type":"scripted-a","capabilities":{"mac":true}}`))
	return string(text)
}

func libcniFile(network, id string) string {
	return fmt.Sprintf(`{"kind":"cniCacheV1","containerId":%q,"config":%s,"ifName":"eth0","networkName":%q,"cniArgs":[["K","v"]],"result":%s}`,
		id, storedConfig(network), network, oldResult)
}

func TestFilesOfLibcni(t *testing.T) {
	for name, test := range map[string]struct {
		file, del string
		check     error
	}{
		"without a namespace":    {libcniFile("net", "c-1"), "DEL a", nil},
		"only a result":          {oldResult, "DEL b", nil},
		"empty":                  {"", "DEL b", ErrDamaged},
		"an unknown kind":        {`{"kind":"cniCacheV2"}`, "DEL b", ErrDamaged},
		"of a key that collides": {libcniFile("net-c", "1"), "DEL b", ErrNotAttached},
	} {
		t.Run(name, func(t *testing.T) {
			k, l, a := inheriting(t, map[string]string{"results/net-c-1-eth0": test.file}), conflist(t, "1.0.0", "b"), pod()
			a.ContainerID = "c-1"
			require.Error(t, k.Check(t.Context(), l, Attachment{ContainerID: "c-1", IfName: "eth0"}), "CHECK needs a namespace")
			require.ErrorIs(t, k.Check(t.Context(), l, a), test.check)
			require.Len(t, k.keys(), 1)
			k.forget()
			require.NoError(t, k.Del(t.Context(), l, a))
			assert.Equal(t, test.check == nil, strings.Contains(k.seen()[0].key(t, "prevResult"), "10.0.0.9"))
			assert.Equal(t, []string{test.del}, k.order())
			assert.Equal(t, errors.Is(test.check, ErrNotAttached), len(k.keys()) == 1,
				"only the file of another attachment stays")
			require.NoError(t, k.attach(t.Context(), l, strings.Repeat("c", 300)), "too long for a file of libcni")
		})
	}
}

func TestFilesOfMultus(t *testing.T) {
	k := inheriting(t, map[string]string{
		"c1": fmt.Sprintf(`[{"Name":"","Bytes":%s},{"Name":"shop/other","macRequest":"02:00:00:00:00:01","Bytes":%s},{"ifnameRequest":"fast","Bytes":%[2]s}]`,
			storedConfig("net"), storedConfig("other")),
		"results/net-c1-eth0": libcniFile("net", "c1"), "results/other-c1-net1": "", "notes": "[1]",
	})
	require.Equal(t, []string{"//", "net/c1/eth0", "other/c1/fast", "other/c1/net1"}, k.keys())
	require.ErrorIs(t, k.attach(t.Context(), otherNetwork(t), "c1"), ErrAttached)
	running := pod()
	running.IfName = "fast"
	_, err := k.Add(t.Context(), otherNetwork(t), running)
	require.ErrorIs(t, err, ErrAttached, "the file of Multus does not show whether the ADD has ended")
	require.NoError(t, k.Del(t.Context(), conflist(t, "1.1.0", "b"), pod()))
	assert.Equal(t, "K=v", k.seen()[0].Inv.Args, "the file of libcni has precedence")
	require.Equal(t, []string{"//", "other/c1/fast", "other/c1/net1"}, k.keys(), "the others keep their names")
	require.NoError(t, k.GC(t.Context(), otherNetwork(t), nil))
	assert.Equal(t, `{"mac":"02:00:00:00:00:01"}`, k.seen()[2].key(t, "runtimeConfig"))
	assert.Equal(t, []string{"DEL a", "DEL a", "DEL a", "GC a"}, k.order())
	assert.Empty(t, k.keys())
	assert.NoFileExists(t, filepath.Join(k.LibcniDirs[1], "c1"))
	assert.FileExists(t, filepath.Join(k.LibcniDirs[1], "notes"))
}

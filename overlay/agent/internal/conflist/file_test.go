package conflist

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

	"github.com/cnikit/cnikit/cni/install"
)

func TestAConflistWithAByteOrderMark(t *testing.T) {
	ours, meshed := listOf(bridgeEntry), listOf(bridgeEntry, meshEntry)

	for name, format := range map[string]encoding.Encoding{
		"UTF-8":  unicode.UTF8BOM,
		"UTF-16": unicode.UTF16(unicode.LittleEndian, unicode.UseBOM),
	} {
		saved, err := format.NewEncoder().Bytes([]byte(meshed))
		require.NoError(t, err)

		t.Run(name+" is repaired without loss", func(t *testing.T) {
			merged := podSettings(t).merge(install.File{Content: []byte(ours)}, install.File{Content: saved})
			assert.Equal(t, meshed, string(merged.Content))
		})

		t.Run(name+" still says which plugin the pods have", func(t *testing.T) {
			s := podSettings(t)
			require.NoError(t, os.WriteFile(s.Path(), saved, 0o600))
			assert.Equal(t, meshed, string(s.Own()))
		})

		t.Run(name+" attaches no pods", func(t *testing.T) {
			s := podSettings(t)
			require.NoError(t, os.WriteFile(s.Path(), []byte(meshed), 0o600))
			require.True(t, s.Attaches(nil))

			require.NoError(t, os.WriteFile(s.Path(), saved, 0o600))
			assert.False(t, s.Attaches(nil))
		})

		t.Run(name+" passes no pods on to ours", func(t *testing.T) {
			s := podSettings(t)
			require.NoError(t, os.WriteFile(s.Path(), []byte(ours), 0o600))
			require.NoError(t, os.WriteFile(filepath.Join(s.Dir, "00-mesh.conflist"), saved, 0o600))

			found := s.Precedence()
			require.Len(t, found, 1)
			assert.ErrorContains(t, found[0], "remove it")
		})
	}
}

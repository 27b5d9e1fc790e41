package bpf

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTypesAreCachedUntilTheModulesChange(t *testing.T) {
	var types typeCache
	dir := t.TempDir()
	first := types.get(dir)
	require.Same(t, first, types.get(dir))

	require.NoError(t, os.WriteFile(filepath.Join(dir, "nf_conntrack"), nil, 0o600))
	second := types.get(dir)
	require.NotSame(t, first, second)
	require.Same(t, second, types.get(dir))
}

package kubeca

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"
)

func TestLoadFollowsTheFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "ca.crt")
	config := &rest.Config{TLSClientConfig: rest.TLSClientConfig{CAFile: path}}
	_, err := Load(config)
	require.ErrorIs(t, err, os.ErrNotExist)
	for _, ca := range []string{"first", "second"} {
		require.NoError(t, os.WriteFile(path, nil, 0o600))
		_, err := Load(config)
		require.ErrorContains(t, err, "the file is empty")

		require.NoError(t, os.WriteFile(path, []byte(ca), 0o600))
		got, err := Load(config)
		require.NoError(t, err)
		require.Equal(t, rest.TLSClientConfig{CAData: []byte(ca)}, got.TLSClientConfig)
	}
}

func TestLoadKeepsOtherCAs(t *testing.T) {
	for _, want := range []rest.TLSClientConfig{{}, {CAFile: "no-such-file", CAData: []byte("given")}} {
		config := &rest.Config{TLSClientConfig: want}
		got, err := Load(config)
		require.NoError(t, err)
		require.NotSame(t, config, got)
		require.Equal(t, want, got.TLSClientConfig)
	}
}

package kubewatch

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"
)

func TestLoadCAFollowsTheFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "ca.crt")
	config := &rest.Config{TLSClientConfig: rest.TLSClientConfig{CAFile: path}}
	_, err := loadCA(config)
	require.ErrorIs(t, err, os.ErrNotExist)
	for _, ca := range []string{"first", "second"} {
		require.NoError(t, os.WriteFile(path, nil, 0o600))
		_, err := loadCA(config)
		require.ErrorContains(t, err, "the file is empty")

		require.NoError(t, os.WriteFile(path, []byte(ca), 0o600))
		got, err := loadCA(config)
		require.NoError(t, err)
		require.Equal(t, rest.TLSClientConfig{CAData: []byte(ca)}, got.TLSClientConfig)
	}
}

func TestLoadCAKeepsOtherCAs(t *testing.T) {
	for _, want := range []rest.TLSClientConfig{{}, {CAFile: "no-such-file", CAData: []byte("given")}} {
		config := &rest.Config{TLSClientConfig: want}
		got, err := loadCA(config)
		require.NoError(t, err)
		require.NotSame(t, config, got)
		require.Equal(t, want, got.TLSClientConfig)
	}
}

func TestLogOfClientIsForDebugging(t *testing.T) {
	log := &strings.Builder{}
	client := clientLogger(slog.New(slog.NewTextHandler(log, nil)))
	client.Error(io.EOF, "failed")
	client.WithValues("key", "value").WithName("part").Info("told")
	require.Empty(t, log.String())
	client = clientLogger(slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug})))
	client.WithValues("key", "value").Error(io.EOF, "failed")
	require.Contains(t, log.String(), "level=DEBUG msg=failed key=value logger=client-go err=EOF")
}

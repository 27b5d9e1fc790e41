package main

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFailedCopyIsUndone(t *testing.T) {
	stage, parent := t.TempDir(), t.TempDir()
	require.NoError(t, writeFile(filepath.Join(stage, "a", "copied"), nil))
	require.NoError(t, syscall.Mkfifo(filepath.Join(stage, "cannot be copied"), 0o600))
	require.Error(t, publish(stage, filepath.Join(parent, "new")))
	assertEmpty(t, parent)
	require.Error(t, publish(stage, parent))
	assertEmpty(t, parent)
}

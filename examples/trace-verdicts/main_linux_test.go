package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestRun(t *testing.T) {
	testenv.BPF(t)
	testenv.Since(t, 6, 6, "TCX")
	var out strings.Builder
	require.NoError(t, run(t.Context(), &out))
	assert.Equal(t, `port 69: dropped
port 53: received by the server
port 161: dropped
trace: dropped 47 bytes for port 69
trace: dropped 47 bytes for port 161
`, out.String())
}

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
	assert.Equal(t, `generation 1
port 53: received by the server
port 69: dropped
generation 2
port 53: received by the server
port 69: received by the honeypot
generation 3
port 53: received by the server
port 69: dropped
`, out.String())
}

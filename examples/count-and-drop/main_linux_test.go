package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

func TestRun(t *testing.T) {
	cnitest.NeedRoot(t)
	var out strings.Builder
	require.NoError(t, run(t.Context(), &out))
	assert.Equal(t, `port 53: received by the server
port 69: dropped
port 53: received by the server
the meter counted 3 datagrams
`, out.String())
}

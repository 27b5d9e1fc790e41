package cni

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestPipeKeepsTextAfterItsLimit delays the copying beyond the time limit, as an overloaded machine does.
func TestPipeKeepsTextAfterItsLimit(t *testing.T) {
	var got strings.Builder
	p, err := openPipe(&got)
	require.NoError(t, err)
	defer p.read.Close()
	_, err = p.write.WriteString("result")
	require.NoError(t, err)
	require.False(t, p.wait(0))
	p.startCopying(true)
	<-p.copied
	require.Equal(t, "result", got.String())
}

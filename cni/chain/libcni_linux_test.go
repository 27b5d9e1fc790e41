package chain

import (
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAnUnwritableResultIsNamed(t *testing.T) {
	const cache = libcniCache("/proc") // not even root can create a file there
	r := record{
		Network: "pods", ContainerID: "a", IfName: "eth0", Result: []byte(`{"cniVersion":"1.0.0"}`),
		Config: []byte(`{"cniVersion":"1.0.0","name":"pods","plugins":[{"type":"bridge"}]}`),
	}

	var failure *fs.PathError
	require.ErrorAs(t, cache.create(r), &failure)
	require.Equal(t, cache.path(r.key()), failure.Path)
}

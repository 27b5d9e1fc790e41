package host

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMountOfAMissingPath(t *testing.T) {
	require.Equal(t, "proc", MountOf("/proc/version/absent/too").Kind)
}

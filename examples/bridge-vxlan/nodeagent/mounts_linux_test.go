package nodeagent

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
)

// In a mount without propagation, the namespace of a later pod is an empty file.
func TestCheckSkipsANamespaceThatIsNotMounted(t *testing.T) {
	h := &host{dir: t.TempDir()}
	h.put(t, "netns", "")
	result, reason := options{}.checkOne(t.Context(), &chain.List{}, &trace{cached: &chain.Cached{}, netns: h.path("netns")})
	require.Equal(t, resultSkipped, result)
	require.Contains(t, reason, "not mounted")
}

func TestMountOfAMissingPath(t *testing.T) {
	require.Equal(t, "proc", mountOf("/proc/version/absent/too").kind)
}

package extensions_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
)

func TestUnknownPlaceIsRefused(t *testing.T) {
	hooks := extensions.New(extensions.Options{Source: "directory"})
	config := agent.Config{Features: []agent.Feature{hooks.Feature()}}
	require.EqualError(t, agent.Run(t.Context(), config, "-extension-points=pod,wire"),
		`-extension-points="wire": is not a hook point; use pod, overlay, device or xdp`)
}

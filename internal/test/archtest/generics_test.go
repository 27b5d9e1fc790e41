package archtest

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The package imports the agent, its features and both backends. Its only table of its own holds booleans.
func TestImportersDoNotCompileOurTables(t *testing.T) {
	testenv.Long(t)
	const agent = modulePath + "/examples/bridge-vxlan/internal/nodeagent"
	list := exec.Command("go", "list", "-export", "-f", "{{.Export}}", agent)
	list.Env = append(list.Environ(), "CGO_ENABLED=0")
	path, err := list.Output()
	require.NoError(t, err)
	symbols, err := exec.Command("go", "tool", "nm", strings.TrimSpace(string(path))).Output()
	require.NoError(t, err)

	require.True(t, strings.Contains(string(symbols), " T "+modulePath), "the symbols were not read")
	for symbol := range strings.Lines(string(symbols)) {
		if strings.Contains(symbol, "bool])") {
			continue
		}
		require.NotContains(t, symbol, " T "+modulePath+"/reconcile.(*Table[", "keep the table in an opaque.Table")
	}
}

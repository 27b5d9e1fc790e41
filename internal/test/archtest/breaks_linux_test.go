package archtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestABreakNeedsAStepIfTheManualShowedTheName(t *testing.T) {
	git, clone := testenv.Tool(t, "git"), t.TempDir()
	write := func(name, text string) {
		path := filepath.Join(clone, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
		require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
	}

	const oldStep = "## v0.1.0\n### Upgrade steps\n- Pass a context to `netif.Open`.\n"
	write("README.md", "Call netif.Open and netif.Close, or import cni/rules or cni/state. Hidden is a word of prose.\n")
	write("docs/concepts.md", "Implement `Backend` and `Source`, set `Config{MTU: 1, VNI: 2}`, and call `ns.Enter()`.\n")
	write("cni/example_test.go", "table.Set(1)\n")
	write("cni/code.go", "netif.Hidden()\n")
	write("CHANGELOG.md", oldStep)

	commit := exec.CommandContext(t.Context(), "sh", "-ec", `"$0" init -q; "$0" add .
		"$0" -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -qm release`, git)
	commit.Dir = clone
	out, err := commit.CombinedOutput()
	require.NoError(t, err, "%s", out)

	write("README.md", "The new manual shows netif.Hidden, and nothing else.\n")
	write("CHANGELOG.md", "## v0.2.0\n### Upgrade steps\n#### Authors\n"+
		"- Drop `netif.Close`, `Config.VNI` and cni/state.\n- Give your `overlay.Source` a name.\n"+
		"### Fixes\n- `Config.MTU` is gone.\n"+oldStep)

	refused := []string{
		"- ./cni/netif.Open: removed",
		"- ./cni/netif.(*Namespace).Enter: changed from func() to func() error",
		"- ./cni/netif.Namespace.Enter, method set of *Pod: removed",
		"- ./reconcile.(*Table[K, V]).Set: removed",
		"- ./overlay/vxlan.Config.MTU: removed",
		"- ./overlay.Backend.Describe: added",
		"- package github.com/cnikit/cnikit/cni/rules: removed",
		"a line that apidiff has not printed before",
	}
	accepted := []string{
		"- ./cni/netif.Hidden: removed",
		"- ./cni/netif.Close: removed",
		"- ./cni/netif.(*Namespace).Leave: removed",
		"- ./overlay/vxlan.Config.VNI: removed",
		"- ./overlay.Source.Name: added",
		"- package github.com/cnikit/cnikit/cni/state: removed",
		"- package github.com/cnikit/cnikit/examples/lab: removed",
	}

	script := exec.CommandContext(t.Context(), filepath.Join(root(t), "scripts", "breaks.sh"), "HEAD")
	script.Dir = clone
	script.Stdin = strings.NewReader(strings.Join(append(accepted, refused...), "\n") + "\n")
	out, err = script.CombinedOutput()
	require.NoError(t, err, "%s", out)
	assert.Equal(t, refused, strings.Split(strings.TrimSpace(string(out)), "\n"))
}

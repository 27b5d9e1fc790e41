package main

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

// The e2e tier runs the script on clusters, but has only two of these runtimes.
func TestRolloutChecksRuntimes(t *testing.T) {
	const kubectl = `#!/bin/sh
case "$*" in
*.kind*) cat >/dev/null; echo 'DaemonSet {}' ;;
"get nodes"*) printf 'down containerd://2.1.0 Unknown\nup %s True\n' "$RUNTIME" ;;
*apply*) exit 1 ;;
esac`
	const accepted, refused = "Trying the release on up.", "Nothing was changed."
	tools := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(tools, "kubectl"), []byte(kubectl), 0o700))

	for runtime, want := range map[string]string{
		"containerd://2.1.4-k3s1": accepted, "containerd://2.10.0": accepted, "containerd://v3.0.0": accepted,
		"containerd://2.0.5": refused, "containerd://1.6.20~ds1": refused,
		"cri-o://1.33.0": accepted, "cri-o://1.32.9": refused, "docker://28.1.0": refused,
	} {
		script := exec.CommandContext(t.Context(), testenv.Tool(t, "sh"), "rollout.sh", "deploy")
		script.Env = []string{"PATH=" + tools + ":" + os.Getenv("PATH"), "RUNTIME=" + runtime}
		script.Stdin = strings.NewReader("kind: DaemonSet")
		out, err := script.CombinedOutput()
		assert.Error(t, err)
		assert.Contains(t, string(out), want, runtime)
	}
}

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

// failedDeploy runs the script with another script in place of kubectl, and returns its output.
func failedDeploy(t *testing.T, kubectl string, env ...string) string {
	t.Helper()
	tools := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(tools, "kubectl"), []byte(kubectl), 0o700))

	script := exec.CommandContext(t.Context(), testenv.Tool(t, "sh"), "rollout.sh", "deploy")
	script.Env = append([]string{"PATH=" + tools + ":" + os.Getenv("PATH")}, env...)
	script.Stdin = strings.NewReader("kind: DaemonSet")
	out, err := script.CombinedOutput()
	assert.Error(t, err)
	return string(out)
}

// The e2e tier runs the script on clusters, but has only two of these runtimes.
func TestRolloutChecksRuntimes(t *testing.T) {
	const kubectl = `#!/bin/sh
case "$*" in
*.kind*) cat >/dev/null; echo 'DaemonSet {}' ;;
"get nodes"*) printf 'down containerd://2.1.0 Unknown\nup %s True\n' "$RUNTIME" ;;
*apply*) exit 1 ;;
esac`
	const accepted, refused = "Trying the release on up.", "Nothing was changed."

	for runtime, want := range map[string]string{
		"containerd://2.1.4-k3s1": accepted, "containerd://2.10.0": accepted, "containerd://v3.0.0": accepted,
		"containerd://2.0.5": refused, "containerd://1.6.20~ds1": refused,
		"cri-o://1.33.0": accepted, "cri-o://1.32.9": refused, "docker://28.1.0": refused,
	} {
		assert.Contains(t, failedDeploy(t, kubectl, "RUNTIME="+runtime), want, runtime)
	}
}

func TestRollbackAfterAnAPIOutage(t *testing.T) {
	// The outage starts when the script creates its test pod, and lasts for FAILURES requests.
	const kubectl = `#!/bin/sh
case "$*" in *"-f -") cat >/dev/null ;; esac
if [ -e "$0.outage" ] && [ "$(wc -l <"$0.outage")" -lt "$FAILURES" ]; then
	echo >>"$0.outage"
	exit 1
fi

case "$*" in
*.kind*) echo 'DaemonSet {}' ;;
"get nodes"*) echo 'first containerd://2.1.0 True' ;;
*"-o yaml" | *" run "*) echo '{}' ;;
*restartCount*) echo 'installer 0 true' ;;
*" create "*) touch "$0.outage"; exit 1 ;;
esac`
	const restored, incomplete = "The previous DaemonSet is back.", "The rollback is incomplete"

	brief := failedDeploy(t, kubectl, "FAILURES=2")
	assert.Contains(t, brief, restored)
	assert.NotContains(t, brief, incomplete)

	lasting := failedDeploy(t, kubectl, "FAILURES=100", "TIMEOUT=1")
	assert.NotContains(t, lasting, restored)
	assert.Contains(t, lasting, incomplete)
	assert.Contains(t, lasting, "NODE=first")
}

package archtest

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// toolchain runs scripts/toolchain.sh, which must not need the network.
func toolchain(t *testing.T, args ...string) (value, remark string) {
	t.Helper()
	t.Setenv("GOPROXY", "off")

	var stderr strings.Builder
	script := exec.CommandContext(t.Context(), filepath.Join(root(t), "scripts", "toolchain.sh"), args...)
	script.Stderr = &stderr
	out, err := script.Output()
	require.NoError(t, err, stderr.String())
	return strings.TrimSpace(string(out)), stderr.String()
}

func TestAGoVersionThatTheUserNamesWins(t *testing.T) {
	for setting, want := range map[string]string{
		"local": "auto", "auto": "auto", "path": "auto", "go1.99.1": "go1.99.1", "go1.99.1+path": "go1.99.1+path",
	} {
		t.Setenv("GOTOOLCHAIN", setting)
		got, _ := toolchain(t)
		assert.Equal(t, want, got, "scripts with %s", setting)
		assert.Equal(t, "GOTOOLCHAIN="+want, testenv.Toolchain(), "tests with %s", setting)
	}
}

func TestAReleaseSaysIfItsGoIsNotThePinnedOne(t *testing.T) {
	installed := strings.Fields(runtime.Version())[0]

	t.Setenv("GOTOOLCHAIN", "local")
	pinned, remark := toolchain(t, "--pinned")
	assert.Regexp(t, `^go1\.\d+\.\d+$`, pinned)
	assert.Empty(t, remark)

	t.Setenv("GOTOOLCHAIN", installed)
	used, remark := toolchain(t, "--pinned")
	assert.Equal(t, installed, used)
	if installed != pinned {
		assert.Contains(t, remark, installed+" instead of the pinned "+pinned)
	}
}

func TestNothingElseForcesADownloadOfGo(t *testing.T) {
	homes := regexp.MustCompile(`(?m)^internal/test/(testenv/build|archtest/toolchain_linux_test)\.go:.*\n`)

	grep := exec.CommandContext(t.Context(), "grep", "-rnIE", `GOTOOLCHAIN"?[=:,] ?"?auto`,
		"Makefile", ".ci", "scripts", "cni", "datapath", "examples", "internal", "ipam", "overlay", "reconcile")
	grep.Dir = root(t)
	out, err := grep.Output()
	require.NoError(t, err)

	assert.Empty(t, homes.ReplaceAllString(string(out), ""), "use scripts/toolchain.sh or testenv.Toolchain")
}

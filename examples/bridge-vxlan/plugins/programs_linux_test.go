package plugins

import (
	"encoding/json"
	"maps"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// "go install" names a program by its folder, so each plugin has a folder, and each program serves
// its plugin.
func TestProgramsOfPlugins(t *testing.T) {
	testenv.Long(t)
	for _, name := range slices.AppendSeq(combinedTypes(), maps.Keys(All())) {
		program := cnitest.Build(t, "../"+name)
		cmd := exec.CommandContext(t.Context(), program)
		cmd.Env = []string{"CNI_COMMAND=VERSION"}
		cmd.Stdin = strings.NewReader(`{"cniVersion":"1.1.0"}`)
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s: %s", name, out)
		require.Contains(t, string(out), `"1.1.0"`)

		out, err = exec.CommandContext(t.Context(), program).CombinedOutput() // as a person runs it
		require.NoError(t, err)
		require.Equal(t, "1.1.0", firstVersion(out), "Nomad places bridge jobs only with 0.4.0 or later: %s", out)
		require.Contains(t, string(out), map[string]string{
			"cnikit-bridge": "bridge", "cnikit-ipam": "address", "cnikit-ptp": "routes", "cnikit-portmap": "ports",
			"cnikit-loopback": "lo interface", "cnikit-bandwidth": "limits the bandwidth", "cnikit-notices": "reports pods",
			"cnikit-portmap-bridge": "ports", "cnikit-portmap-ptp": "ports",
		}[name])
	}
}

// firstVersion returns the first word that is a version.
func firstVersion(output []byte) string {
	words := strings.Fields(string(output))
	at := slices.IndexFunc(words, regexp.MustCompile(`^v?\d+(\.\d+)*([-+][-+.\w]+)?$`).MatchString)
	if at < 0 {
		return ""
	}
	return words[at]
}

func TestVersion(t *testing.T) {
	program := cnitest.Build(t, "../cnikit-bridge")
	want := `cnikit-bridge \S+ go1\S+ linux/` + runtime.GOARCH + "\n"
	for _, arg := range []string{"version", "-version", "--version"} {
		out, err := exec.CommandContext(t.Context(), program, arg).Output()
		require.NoError(t, err)
		require.Regexp(t, "^"+want+"$", string(out))
	}

	var stderr strings.Builder
	byHand := exec.CommandContext(t.Context(), program)
	byHand.Stderr = &stderr
	require.NoError(t, byHand.Run())
	require.Regexp(t, want, stderr.String())

	byRuntime := exec.CommandContext(t.Context(), program, "version")
	byRuntime.Env = []string{"CNI_COMMAND=VERSION"}
	byRuntime.Stdin = strings.NewReader(`{"cniVersion":"1.1.0"}`)
	out, err := byRuntime.CombinedOutput()
	require.NoError(t, err)
	require.True(t, json.Valid(out), "a runtime must get only the answer: %s", out)
}

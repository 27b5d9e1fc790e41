package nodeagent

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestFlagsOfTheTunnel(t *testing.T) {
	for args, want := range map[string]string{
		"-backend=ipsec":                       `-backend="ipsec": is not known; use vxlan or wireguard`,
		"-also-receive=both":                   `-also-receive="both": is not known; use vxlan or wireguard`,
		"-also-receive=vxlan":                  `-also-receive="vxlan": `,
		"-backend=wireguard -direct=same-link": `-direct="same-link": would bypass the encryption`,
		"-backend=wireguard":                   `-wireguard-pod-ranges="": is empty`,
		"-wireguard-port=0":                    `-wireguard-port=0: `,
		"-wireguard-keepalive=1ms":             `-wireguard-keepalive=1ms: `,
		"-wireguard-key-file=~/key":            `-wireguard-key-file=`,
		"-wireguard-device=a/b":                `-wireguard-device=`,
		"-wireguard-pod-ranges=10.0.0.1":       `"10.0.0.1" is not a prefix`,
		"-wireguard-pod-ranges=10.0.0.1/8":     `-wireguard-pod-ranges=10.0.0.1/8: not a valid pod range`,

		"-also-receive=wireguard -wireguard-port=4789":          `-wireguard-port=4789: is also the -port of VXLAN`,
		"-also-receive=wireguard -wireguard-device=cnikit.5000": `is also the -device of VXLAN`,
	} {
		assert.Contains(t, refusal(t, append([]string{"-node=a"}, strings.Fields(args)...)...), want)
	}
}

func TestRotateKeyDoesNotMakeTheFirstKey(t *testing.T) {
	file := filepath.Join(t.TempDir(), "key")
	assert.Contains(t, refusal(t, "rotate-key", "-wireguard-key-file", file), "this node does not use WireGuard")
	assert.NoFileExists(t, file)
	assert.Contains(t, refusal(t, "public-key", "-wireguard-key-file=~/key"), "is not an absolute path")
}

func TestKeyFileMayBeRelative(t *testing.T) {
	t.Chdir(t.TempDir())
	code, _, stderr := execute(t.Context(), "public-key", "-wireguard-key-file=key")
	require.Zero(t, code, stderr)
	assert.FileExists(t, "key")
}

func TestNetworksDoNotShareAKey(t *testing.T) {
	assert.NotEqual(t, keyFile("", "cnikit"), keyFile("", "storage"))
}

func TestOnlyNeighboringStepsReachEachOther(t *testing.T) {
	steps := []tunnelStep{{byVXLAN, ""}, {byVXLAN, byWireGuard}, {byWireGuard, byVXLAN}, {byWireGuard, ""}}
	for i, from := range steps {
		for j, to := range steps {
			require.Equal(t, max(i, j)-min(i, j) < 2, from.reaches(to), fmt.Sprint(from, to))
		}
	}
}

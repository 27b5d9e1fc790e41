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

// Root needs CAP_SETFCAP to create a user namespace.
const dropCapabilities = "setpriv --inh-caps=-all --bounding-set=-all,+setfcap"

// ownMachine is [testenv.OwnUser] with the requirements of [unprivileged].
func ownMachine(t *testing.T) bool {
	testenv.Root(t)
	for _, tool := range []string{"setpriv", "mount", "make"} {
		testenv.Tool(t, tool)
	}
	testenv.UserNamespaces(t, strings.Fields(dropCapabilities)...)
	return testenv.OwnUser(t)
}

// unprivileged runs a script as root, and then a command without capabilities, in a copy of the build files.
func unprivileged(t *testing.T, prepare string, command ...string) (string, error) {
	dir := t.TempDir()
	copyFiles := exec.Command("cp", "-r", filepath.Join(root(t), "scripts"), filepath.Join(root(t), "Makefile"), dir)
	require.NoError(t, copyFiles.Run())
	require.NoError(t, os.WriteFile(filepath.Join(dir, "scripts/setup.sh"), []byte("#!/bin/sh\n"), 0o755))

	script := prepare + "\n" + "exec " + dropCapabilities + ` "$@"`
	cmd := exec.CommandContext(t.Context(), "sh", append([]string{"-ec", script, "sh"}, command...)...)
	cmd.Dir = dir
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")} // without the flags of an outer make
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestAUserNamespaceKeepsTheResolverOfSystemd(t *testing.T) {
	if !ownMachine(t) {
		return
	}

	const likeSystemd = `mount -n -t tmpfs tmpfs /run; mount -n -t tmpfs tmpfs /etc
		mkdir -p /run/systemd/resolve /run/netns
		echo nameserver 127.0.0.53 >/run/systemd/resolve/stub-resolv.conf
		ln -s ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf`
	out, err := unprivileged(t, likeSystemd, "scripts/userns.sh", "sh", "-ec", "cat /etc/resolv.conf; ls /run")
	require.NoError(t, err, out)
	assert.Equal(t, "nameserver 127.0.0.53\nsystemd\n", out)
}

const forbidUserNamespaces = "echo 0 >/proc/sys/user/max_user_namespaces"

func TestMakeLabRefusesBeforeItBuilds(t *testing.T) {
	if !ownMachine(t) {
		return
	}

	for _, c := range []struct{ prepare, flags, want string }{
		{"", "-nodes 2 -keep", "-keep needs root"},
		{"", "--down", "-down needs root"},
		{forbidUserNamespaces, "", "docker run --privileged"},
	} {
		out, err := unprivileged(t, c.prepare, "make", "lab", "GO=false", "LABFLAGS="+c.flags)
		require.Error(t, err)
		assert.Contains(t, out, c.want)
		assert.NotContains(t, out, "false build")
	}
}

func TestMakeTestReportsTheResultOfGoTest(t *testing.T) {
	if !ownMachine(t) {
		return
	}

	for _, c := range []struct{ prepare, want string }{
		{"", "ran in a user namespace"},
		{forbidUserNamespaces, "sysctl user.max_user_namespaces="},
	} {
		out, err := unprivileged(t, c.prepare, "make", "test", "GO=true")
		require.NoError(t, err, out)
		assert.Contains(t, out, c.want)

		out, err = unprivileged(t, c.prepare, "make", "test", "GO=false")
		require.Error(t, err, out)
	}
}

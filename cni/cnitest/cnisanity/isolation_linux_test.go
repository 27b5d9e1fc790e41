package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// escaping starts a process that cannot be found by the network namespaces of an
// examination, and tries to end a process of the machine.
const escaping = `cat > /dev/null
case $CNI_COMMAND in
VERSION)
	setsid unshare -n sleep MARK > /dev/null 2>&1 < /dev/null &
	kill VICTIM && touch OUT/hit
	ls /proc > OUT/processes
	echo '{"cniVersion": "1.0.0", "supportedVersions": ["1.0.0"]}' ;;
esac
`

// escapes returns an installation with that plugin, and the process that it tries to
// end.
func escapes(t *testing.T) (here installed, mark string, victim *exec.Cmd) {
	t.Helper()
	here = install(t, nil)
	for _, tool := range []string{"setsid", "unshare"} {
		testenv.Tool(t, tool)
	}
	out := here.path("out")
	require.NoError(t, os.Mkdir(out, 0o755))
	require.NoError(t, os.Chmod(out, 0o777))
	victim = exec.CommandContext(t.Context(), "sleep", "600")
	require.NoError(t, victim.Start())
	t.Cleanup(func() { _ = victim.Wait() })
	mark = fmt.Sprintf("%d.5", 1_000_000+os.Getpid())
	script := strings.NewReplacer("MARK", mark, "VICTIM", fmt.Sprint(victim.Process.Pid), "OUT", out).Replace(escaping)
	require.NoError(t, os.WriteFile(here.path("escaping"), []byte("#!/bin/sh\n"+script), 0o755))
	require.NoError(t, os.WriteFile(here.path("escaping.conf"),
		[]byte(`{"cniVersion": "1.0.0", "name": "net", "type": "escaping"}`), 0o644))
	return here, mark, victim
}

// sleeping returns the processes of the machine that have the mark among their
// arguments.
func sleeping(t *testing.T, mark string) (found []string) {
	t.Helper()
	files, err := filepath.Glob("/proc/[0-9]*/cmdline")
	require.NoError(t, err)
	for _, file := range files {
		if args, _ := os.ReadFile(file); strings.HasSuffix(string(args), "sleep\x00"+mark+"\x00") {
			found = append(found, filepath.Base(filepath.Dir(file)))
		}
	}
	return found
}

// TestProcessesStayInside checks that the plugin's remaining processes end with the
// examination, and that the plugin does not see processes of the machine.
func TestProcessesStayInside(t *testing.T) {
	for name, change := range users() {
		t.Run(name, func(t *testing.T) {
			here, mark, victim := escapes(t)
			got := here.run(t, change(t), "-plugin", "./escaping", "-conf", "escaping.conf", "-run", "^version/answer$")
			require.Equal(t, exitKept, got.status)
			require.Empty(t, sleeping(t, mark), "it goes on")
			require.NoFileExists(t, here.path("out/hit"))
			processes, err := os.ReadFile(here.path("out/processes"))
			require.NoError(t, err)
			require.NotContains(t, strings.Fields(string(processes)), fmt.Sprint(victim.Process.Pid))
			require.NoError(t, victim.Process.Kill())
		})
	}
}

// TestWithoutProc covers a sandbox that hides a part of /proc, so that a user namespace
// cannot mount another one. The plugin must still be examined.
func TestWithoutProc(t *testing.T) {
	here := install(t, nil)
	covered := "mount -t tmpfs none /proc/fs && exec " + strings.Join(asOrdinaryUser(t), " ") + ` "$0" "$@"`
	got := here.run(t, func(cmd *exec.Cmd) {
		cmd.Args = append([]string{"unshare", "-m", "sh", "-c", covered}, append([]string{cmd.Path}, cmd.Args[1:]...)...)
		cmd.Path = testenv.Tool(t, "unshare")
	}, "-plugin", here.path("cnikit-ipam"), "-run", quick)
	require.Equal(t, exitKept, got.status)
	require.Contains(t, got.stderr, "not running as root")
	require.Contains(t, got.stdout, "cnikit-ipam conforms to the specification: ")
}

func TestPluginBehindALinkInAHiddenDirectory(t *testing.T) {
	here := install(t, nil)
	link := filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(here.dir, link))

	got := here.run(t, nil, "-plugin", filepath.Join(link, "cnikit-ipam"), "-run", "^version/answer$")
	require.Equal(t, exitKept, got.status)
}

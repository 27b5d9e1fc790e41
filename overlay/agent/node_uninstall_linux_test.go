package agent_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/overlay/agent/internal/uninstall"
)

func TestUninstallRemovesEverything(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	before := h.state(t)
	h.startReady(t, h.pluginFlags(t)...)
	p := h.addPod(t, "pod")
	require.NoError(t, p.del(t))
	h.stop(t)

	foreign := h.path("bin", "loopback")
	require.NoError(t, os.WriteFile(foreign, []byte("somebody else's"), 0o755))
	other := h.path("net.d", "99-other.conflist")
	require.NoError(t, install.WriteFile(other, install.File{Content: []byte("{}")}))

	var removed string
	if pluginOf(t) == "bridge" {
		removed = "removed interface cni0\n"
	}
	for _, thing := range []string{
		"conflist " + h.conflist(), "interface cnikit.5000", "status file " + h.statusFile(),
		"stored topology " + h.path("leases", ".cnikit-topology-cnikit"),
		"plugin " + h.path("bin", "cnikit-bridge"), "plugin " + h.path("bin", "cnikit-ipam"),
		"plugin " + h.path("bin", "cnikit-portmap"), "plugin " + h.path("bin", combinedBridge),
		"plugin " + h.path("bin", combinedPTP), "plugin " + h.path("bin", "cnikit-ptp"),
	} {
		removed += "removed " + thing + "\n"
	}

	for _, want := range []string{removed, ""} {
		out := h.uninstall(t, exitOK)
		assert.ElementsMatch(t, strings.Split(want, "\n"), strings.Split(out, "\n"))
		assert.Empty(t, before.Diff(h.state(t)))
		assert.NoFileExists(t, h.conflist())
		assert.NoFileExists(t, h.statusFile())
		entries, err := os.ReadDir(h.path("bin"))
		require.NoError(t, err)
		require.Len(t, entries, 1)
		assert.FileExists(t, foreign)
		assert.FileExists(t, other)
	}
}

const deleteThePods = `; delete the pods and try again, but first stop any DaemonSet that would recreate them\n$`

// A runtime needs conflist and plugins to delete the remaining pods.
func TestUninstallRemovesNothingWhilePodsAreAttached(t *testing.T) {
	long(t)
	h := newHost(t, nodeA(), nodeB())
	before := h.state(t)
	h.startReady(t, h.pluginFlags(t)...)
	p := h.addPod(t, "pod")
	h.stop(t)

	with := h.state(t)
	refused := func(attached string) {
		out := h.uninstall(t, exitFailed)
		assert.Regexp(t, `^cnikit-agent: nothing is removed: `+attached+deleteThePods, out)
		for _, path := range []string{h.conflist(), h.statusFile(), h.path("bin", "cnikit-bridge")} {
			assert.FileExists(t, path)
		}
		assert.Contains(t, h.state(t).String(), "vxlan")
	}

	refused(`1 .*interfaces .*"cnikit" .*attached, such as \w+`)
	assert.Empty(t, with.Diff(h.state(t)))
	if pluginOf(t) == "bridge" {
		h.do(t, "ip link del cni0")
		refused(`1 .*interfaces .*"cnikit" .*attached, such as \w+`)
		h.do(t, "ip link add cni0 type bridge") // a bridge of any plugin
	}

	require.NoError(t, p.del(t))
	if pluginOf(t) == "bridge" {
		h.do(t, "ip link add foreign master cni0 type veth peer name other")
		refused(`1 .*interfaces .*"cnikit" .*attached, such as foreign`)
		h.do(t, "ip link del foreign")
		h.do(t, "ip link del cni0")
	}

	h.uninstall(t, exitOK)
	assert.Empty(t, before.Diff(h.state(t)))
	assert.NoFileExists(t, h.path("bin", "cnikit-bridge"))
}

// uninstall reports every error and still removes the rest.
func TestUninstallReportsEveryError(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.do(t, "ip link add cnikit.5000 type vxlan id 5000 dstport 4789")
	require.NoError(t, os.Mkdir(h.path("net.d"), 0o755))
	h.putConflist(t, `{"name":"cnikit","plugins":[{"type":"p"}]}`)
	require.NoError(t, os.MkdirAll(filepath.Dir(h.statusFile()), 0o755))
	require.NoError(t, os.WriteFile(h.statusFile(), []byte("{}"), 0o600))

	out := h.uninstall(t, exitFailed)
	for _, want := range []string{
		"removed conflist " + h.conflist() + "\n", "cnikit-agent: ", "device cnikit.5000: not removed",
		"removed status file " + h.statusFile() + "\n", "the plugins in " + h.path("bin") + " are kept",
	} {
		assert.Contains(t, out, want)
	}
	assert.NoFileExists(t, h.conflist())
	assert.NoFileExists(t, h.statusFile())
	assert.Contains(t, h.state(t).String(), "cnikit.5000")
}

// uninstall finds foreign things before it removes anything, and a flag excludes them.
func TestUninstallRemovesNothingBesideForeignObjects(t *testing.T) {
	long(t)
	for name, c := range map[string]struct {
		there         func(*testing.T, *host)
		want          string
		leave         string
		conflistStays bool
	}{
		"a bridge of another plugin": {
			there: func(t *testing.T, h *host) { h.do(t, "ip link add cni0 type bridge") },
			want:  `-bridge= to skip it, or run ip link delete cni0`,
			leave: "-bridge=",
		},
		"no bridge": {
			there: func(t *testing.T, h *host) { h.do(t, "ip link add cni0 type veth peer name other") },
			want:  `cni0 is a veth, not a bridge; set -bridge= to`,
			leave: "-bridge=",
		},
		"another network's conflist": {
			there: func(t *testing.T, h *host) { h.putConflist(t, `{"name":"theirs","plugins":[{"type":"p"}]}`) },
			want:  `10-cnikit.conflist: is the conflist of network "theirs", not of "cnikit"; set -conflist= to skip it, or set -network`,
			leave: "-conflist=", conflistStays: true,
		},
		"something else": {
			there: func(t *testing.T, h *host) { h.putConflist(t, "mine") },
			want: "10-cnikit.conflist: is not a conflist: parse network configuration: decode JSON: " +
				"line 1, column 1: invalid character 'm'",
			leave: "-conflist=", conflistStays: true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			h.startReady(t)
			h.stop(t)

			c.there(t, h)
			before := h.state(t)
			out := h.uninstall(t, exitFailed)
			assert.True(t, strings.HasPrefix(out, "cnikit-agent: nothing is removed: "), out)
			assert.Contains(t, out, c.want)
			assert.Empty(t, before.Diff(h.state(t)))
			assert.FileExists(t, h.conflist())
			assert.FileExists(t, h.statusFile())

			h.uninstall(t, exitOK, c.leave)
			assert.NotContains(t, h.state(t).String(), "vxlan")
			assert.Equal(t, c.conflistStays, exists(h.conflist()))
		})
	}
}

// An agent in the directory of the plugins copies nothing, and can uninstall.
func TestUninstallFromTheDirectoryOfThePlugins(t *testing.T) {
	long(t)
	h := newHost(t)
	require.NoError(t, os.Mkdir(h.path("bin"), 0o755))
	h.do(t, "cp "+agentProgram(t)+" "+h.path("bin", "cnikit-agent")) // a fork could keep our own file open for writing

	out, err := h.ns.Command(t.Context(), h.path("bin", "cnikit-agent"), "uninstall",
		"-cache-file=", "-bin-dir", h.path("bin"),
		"-conf-dir", h.path("net.d"), "-status-file", h.statusFile()).CombinedOutput()
	require.NoError(t, err, "%s", out)
	assert.FileExists(t, h.path("bin", "cnikit-agent"))
}

func (h *host) asideFile() string { return h.conflist() + ".aside" }

// A runtime that has read the conflist may attach a pod after its removal, and cannot delete the
// pod without the conflist.
func TestUninstallGivesWayToAPodThatIsBeingAttached(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)

	unlock := h.lock(t) // ADD waits before it makes an interface
	late := h.newPod(t, "late")
	added := make(chan error, 1)
	go func() { added <- late.add(t) }()
	awaitFile(t, h.path("leases", "cnikit", "10.244.1.2"))
	h.stop(t) // the first pod has needed the agent until here
	before := h.state(t)

	done := make(chan string, 1)
	go func() {
		defer close(done) // also if the exit code is wrong
		done <- h.uninstall(t, exitFailed)
	}()
	awaitNoFile(t, h.conflist())
	time.Sleep(uninstall.LateADD) // another process holds the lock for longer than uninstall waits for late pods
	unlock()
	require.NoError(t, <-added)
	assert.Regexp(t, `^cnikit-agent: nothing is removed: pods .*conflist.*: 1 .*interfaces .*"cnikit" .*attached, such as \w+`+deleteThePods, <-done)
	assert.NoFileExists(t, h.asideFile())
	assert.FileExists(t, h.statusFile())
	for _, line := range before {
		assert.Contains(t, h.state(t), line)
	}
	require.NoError(t, late.check(t))
	require.NoError(t, late.del(t))

	h.uninstall(t, exitOK)
	assert.NoFileExists(t, h.conflist())
	assert.NoFileExists(t, h.asideFile())
}

// If an uninstall is killed, the pods get their conflist back.
func TestTheConflistThatAKilledUninstallHasSetAside(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	flags := h.pluginFlags(t)
	h.startReady(t, flags...)
	p := h.addPod(t, "pod")
	h.stop(t)

	content := readText(t, h.conflist())
	require.NoError(t, os.Rename(h.conflist(), h.asideFile()))
	out := h.uninstall(t, exitFailed)
	assert.Contains(t, out, "delete the pods")
	back := readText(t, h.conflist())
	assert.Equal(t, content, back)
	assert.NoFileExists(t, h.asideFile())

	require.NoError(t, os.Rename(h.conflist(), h.asideFile()))
	h.start(t, flags...)
	awaitFile(t, h.conflist()) // an agent that starts writes its own
	awaitNoFile(t, h.asideFile())
	h.stop(t)
	require.NoError(t, p.del(t))

	require.NoError(t, os.WriteFile(h.asideFile(), []byte("older"), 0o600))
	h.uninstall(t, exitOK)
	assert.NoFileExists(t, h.conflist())
	assert.NoFileExists(t, h.asideFile())
}

func TestUninstallThatIsEndedWhileItWaitsPutsTheConflistBack(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.startReady(t)
	h.stop(t)

	unlock := h.lock(t) // the wait cannot end before the signal
	defer unlock()
	cmd := h.prepare(t, "uninstall", "-cache-file=", "-conf-dir", h.path("net.d"),
		"-status-file", h.statusFile(), "-bin-dir=")
	require.NoError(t, cmd.Start())
	awaitFile(t, h.asideFile())

	require.NoError(t, cmd.Process.Signal(os.Interrupt))
	require.Error(t, cmd.Wait())
	assert.Regexp(t, "nothing is removed: .*context canceled", h.log())
	assert.FileExists(t, h.conflist())
	assert.NoFileExists(t, h.asideFile())
	assert.FileExists(t, h.statusFile())
}

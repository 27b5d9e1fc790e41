package nodeagent

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
)

// A release is an agent and a directory with its plugins.
type release struct{ agent, plugins string }

func thisRelease(t *testing.T) release { return release{agentProgram(t), imageDir(t)} }

// with returns a release in which one plugin has another content.
func (r release) with(t *testing.T, name string, change func([]byte) []byte) release {
	path := filepath.Join(r.plugins, name)
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.NoError(t, install.WriteFile(path, install.File{Content: change(content), Mode: 0o755}))
	return r
}

func nextRelease(t *testing.T) release {
	return thisRelease(t).with(t, "cnikit-bridge", func(b []byte) []byte { return append(b, 0) })
}

// lastRelease builds the released commit, which the clone must have. Its dependencies take minutes.
func lastRelease(t *testing.T) release {
	dir := t.TempDir()
	out, err := exec.CommandContext(t.Context(), "sh", "-ec", `cd ../../..; git archive e52adee288 | tar -xC "$0"; cd "$0"
		for p in agent bridge ipam; do CGO_ENABLED=0 go build -ldflags=-w -o cnikit-$p ./examples/bridge-vxlan/$p; done`, dir).CombinedOutput()
	require.NoError(t, err, "the test needs a clone with the whole history (git fetch --unshallow)\n%s", out)
	return release{filepath.Join(dir, "cnikit-agent"), dir}
}

// takeOver replaces the agent, and waits until the new one has observed the last of its targets.
func (h *host) takeOver(t *testing.T, r release, last string) {
	if h.agent != nil {
		h.end(t)
	}
	logged := len(h.log())
	agent := h.command(t, slices.Concat([]string{"run"}, h.flags, []string{"-topology", h.path("topology.json"), "-bin-dir", h.path("bin"), "-executables", r.plugins})...)
	agent.Path, h.agent = r.agent, agent
	require.NoError(t, agent.Start())
	t.Cleanup(func() {
		_ = agent.Process.Kill()
		_ = agent.Wait()
	})
	line := "target=" + last + " converged=true" // repeated after an interrupted dump
	require.Eventually(t, func() bool { return strings.Contains(h.log()[logged:], line) }, patience, step, line)
}

// stamps returns inode and time of files, which show any write.
func (h *host) stamps(t *testing.T, paths ...string) string {
	return h.do(t, "stat -c %n,%i,%y "+strings.Join(paths, " "))
}

// installedPair returns two nodes, of which the first one installs the plugins of a release.
func installedPair(t *testing.T, r release) (*cluster, *host) {
	c := newCluster(t, 2)
	h := c.hosts[0]
	require.NoError(t, os.Remove(h.path("bin")))
	c.publish(t)
	h.takeOver(t, r, "conflist")
	return c.up(t), h
}

func TestAnUpgradeWritesOnlyTheChangedPlugin(t *testing.T) {
	if !long(t) {
		return
	}
	c, h := installedPair(t, thisRelease(t))
	plugin, others := h.path("bin", "cnikit-bridge"), []string{h.conflist(), h.path("bin", "cnikit-ipam")}
	before, installed := h.stamps(t, others...), h.stamps(t, plugin)
	monitor, err := h.ns.Monitor()
	require.NoError(t, err)
	defer monitor.Close()
	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		h.takeOver(t, nextRelease(t), "conflist")
		h.status(t, isCalm)
	})
	changes, err := monitor.Changes()
	require.NoError(t, err)
	late := regexp.MustCompile(` fe80:| ff00:|^new link .*(veth|cni0|eth0)`) // the kernel announces these some time after an ADD
	require.Empty(t, slices.DeleteFunc(changes, func(c cnitest.Change) bool { return c.Port == 0 && late.MatchString(c.What) }))
	require.Equal(t, before, h.stamps(t, others...))
	require.NotEqual(t, installed, h.stamps(t, plugin))
	require.NotContains(t, h.log(), "not ready")
}

// Each release checks and deletes the pod of the other one, and talks to a node with this release.
func TestReleasesTakeOverFromEachOther(t *testing.T) {
	if !long(t) {
		return
	}
	this, other := thisRelease(t), lastRelease(t)
	c, h := installedPair(t, other)
	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		for i, r := range []release{this, other, this} {
			p := h.runPod(t, fmt.Sprint("pod", i))
			h.takeOver(t, r, "conflist")
			h.do(t, "cmp "+h.path("bin", "cnikit-bridge")+" "+filepath.Join(r.plugins, "cnikit-bridge"))
			for _, reader := range []release{this, other} {
				h.do(t, reader.agent+" ready -status-file "+h.statusFile())
			}
			p.reach(t, c.pods[1].ips[1])
			require.NoError(t, h.runtimeStatus(t))
			require.NoError(t, p.check(t))
			require.NoError(t, p.del(t))
		}
	})
	require.Len(t, h.leases(t), 2)
}

func TestABrokenReleaseLeavesThePreviousPlugins(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	h.publish(t, nodeA())
	h.takeOver(t, thisRelease(t), "conflist")
	h.status(t, isCalm)
	files := []string{h.conflist(), h.path("bin", "cnikit-bridge"), h.path("bin", "cnikit-ipam")}
	before := h.stamps(t, files...)
	h.takeOver(t, nextRelease(t).with(t, "cnikit-ipam", func(b []byte) []byte { return b[:20] }), "status")
	h.status(t, func(r report) bool {
		return r.Ready && strings.Contains(fmt.Sprint(r.Warnings), "cnikit-ipam does not answer VERSION")
	})
	require.Equal(t, before, h.stamps(t, files...))
	require.NoError(t, h.newPod(t, "new").add(t))
}

func TestASecondAgentNamesThePodOfTheFirst(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	h.publish(t, nodeA())
	first := h.command(t, slices.Concat([]string{"run"}, h.flags, []string{"-topology", h.path("topology.json")})...)
	first.Env = []string{"POD_NAME=cnikit-x7k2p"}
	require.NoError(t, first.Start())
	defer (&host{agent: first}).end(t)
	h.status(t, isReady)
	h.start(t)
	h.shows(t, "cat "+h.logFile(), `agent="pod cnikit-x7k2p, since 2`, 1)
}

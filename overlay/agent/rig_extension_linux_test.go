package agent_test

import (
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// startWithExtension starts the extension "guard" and an agent that uses it.
func (h *host) startWithExtension(t *testing.T, root string, flags ...string) {
	h.start(t, h.prepareExtension(t, root, flags...)...)
}

// prepareExtension publishes node a and starts the extension "guard". It returns the flags for an agent that installs
// the plugins, uses the extension and keeps its pins in root.
func (h *host) prepareExtension(t *testing.T, root string, more ...string) []string {
	h.publish(t, nodeA())
	extensiontest.Start(t, h.path("x", "guard", extension.SocketName), new(extensiontest.Extension).Serve)
	flags := h.pluginFlags(t, "-extensions=directory", "-extension-dir", h.path("x"), "-extension-link", "-bpf-dir", root)
	return append(flags, more...)
}

// hookedPlace is an attachment in the status file.
type hookedPlace struct {
	Interface, Pod string
	State          extension.State
	Generation     int
	Extensions     map[string]extension.UseState
}

// awaitHooks waits until the extension "guard" has a state at the named places, and returns all places.
func (h *host) awaitHooks(t *testing.T, state extension.UseState, names ...string) map[string]hookedPlace {
	t.Helper()
	return h.awaitHookGeneration(t, state, 1, names...)
}

// awaitHookGeneration is like awaitHooks, but also waits until the places have reached a generation.
func (h *host) awaitHookGeneration(t *testing.T, state extension.UseState,
	generation int, names ...string,
) (places map[string]hookedPlace) {
	t.Helper()
	h.awaitStatus(t, func(r report) bool {
		text, _ := json.Marshal(r.Features["extensions"])
		all := json.Unmarshal(text, &places) == nil && r.Ready
		for _, name := range names {
			all = all && places[name].Extensions["guard"] == state && places[name].Generation >= generation
		}
		return all
	})
	return places
}

func newCgroup(t *testing.T) string {
	mounts, err := os.ReadFile("/proc/self/mounts")
	require.NoError(t, err)
	dir, err := "", errors.New("cgroup2 is not mounted")
	for line := range strings.Lines(string(mounts)) {
		if fields := strings.Fields(line); fields[2] == "cgroup2" && err != nil {
			dir, err = os.MkdirTemp(fields[1], "cnikit-test-")
		}
	}
	require.NoError(t, err)
	t.Cleanup(func() { os.Remove(dir) })
	return dir
}

// attachForeign attaches the program "foreign" of another tool, until the test ends or the result is closed.
func attachForeign(t *testing.T, point attach.Point) *attach.Attachment {
	testenv.BPF(t)
	points := attach.Points{point: "foreign"}
	spec, err := attach.PassAll(points)
	require.NoError(t, err)
	plan, err := datapath.NewPlan(spec, nil, datapath.Options{})
	require.NoError(t, err)
	a, err := attach.OpenTemporary()
	require.NoError(t, err)
	t.Cleanup(func() { _ = a.Close() })
	_, err = a.Apply(plan, points)
	require.NoError(t, err)
	return a
}

func hasTCX(t *testing.T) bool {
	support, err := attach.Probe()
	require.NoError(t, err)
	return support.TCX == nil
}

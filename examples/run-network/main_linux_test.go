package main

import (
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// host is a directory with configurations, plugins and the cache.
type host struct {
	t   *testing.T
	dir string
}

func (h host) path(name string) string { return filepath.Join(h.dir, name) }

// write replaces DIR in the text, and returns the path of the file.
func (h host) write(name, text string) string {
	require.NoError(h.t, os.WriteFile(h.path(name), []byte(strings.ReplaceAll(text, "DIR", h.dir)), 0o700))
	return h.path(name)
}

func (h host) arguments(args ...string) []string {
	return append([]string{"-conf", h.dir, "-path", h.dir, "-cache", h.path("cache")}, args...)
}

// run runs the command in this process, expects an exit status, and returns both outputs.
func (h host) run(status int, args ...string) string {
	h.t.Helper()
	var out strings.Builder
	assert.Equal(h.t, status, run(h.t.Context(), h.arguments(args...), &out, &out), "%s: %s", args, &out)
	return strings.ReplaceAll(out.String(), h.dir, "DIR")
}

func namespace(t *testing.T) *cnitest.Namespace {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, ns.Remove()) })
	return ns
}

func TestLifeOfTwoContainers(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	h, node, web, db := host{t, t.TempDir()}, namespace(t), namespace(t), namespace(t)
	require.NoError(t, os.Symlink(cnitest.Build(t, "../bridge-vxlan/cnikit-bridge"), h.path("cnikit-bridge")))
	conflist := h.write("10-pods.conflist", `{"cniVersion": "1.0.0", "cniVersions": ["1.1.0"], "name": "pods", "plugins": [
		{"type": "cnikit-bridge", "capabilities": {"ips": true}, "ipam": {"type": "cnikit-ipam", "dataDir": "DIR/leases", "subnet": "10.1.0.0/24"}}]}`)
	onNode := func(status int, args ...string) (out string) {
		require.NoError(t, node.Do(func() error { out = h.run(status, args...); return nil }))
		return out
	}
	empty, err := web.State()
	require.NoError(t, err)

	assert.Equal(t, "pods is ready, with CNI 1.1.0\n", onNode(0, "status", conflist))
	old := h.write("old", `{"cniVersion": "1.0.0", "name": "old", "plugins": [{"type": "cnikit-bridge"}]}`)
	assert.Contains(t, onNode(0, "status", old), "lacks STATUS")
	assert.Contains(t, onNode(0, "add", "pods", "web", web.Path(), "-cap", `ips=["10.1.0.7/24"]`),
		`"address":"10.1.0.7/24"`)
	assert.Contains(t, onNode(0, "add", "-v", "-ifname", "net1", "-args", "IP=10.1.0.8", "pods", "db", db.Path()),
		"ADD cnikit-bridge: ok, ")
	again := onNode(1, "add", "pods", "web", web.Path(), "-cap", `IPs=[]`, "-cap", `ips=[]`)
	assert.Contains(t, again, "already attached")
	assert.Contains(t, again, "warning: -cap IPs does not have an effect")
	assert.NotContains(t, again, "-cap ips")
	assert.Contains(t, onNode(1, "gc", "pods", h.write("valid", "")), "the text is empty")
	_, err = web.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("10.1.0.8"), Timeout: time.Minute})
	require.NoError(t, err)
	assert.Regexp(t,
		`^NETWORK .*\npods +db +net1 +\S+ +10.1.0.8/24\npods +web +eth0 +\S+ +10.1.0.7/24\n$`, onNode(0, "list"))

	onNode(0, "gc", "pods", h.write("valid", `[{"containerID": "web", "ifname": "eth0"}]`))
	assert.Contains(t, onNode(1, "check", "pods", "db", "-ifname", "net1"), "no such attachment")
	assert.NoFileExists(t, h.path("leases/pods/10.1.0.8"))
	assert.FileExists(t, h.path("leases/pods/10.1.0.7"))

	require.NoError(t, os.Remove(conflist))
	assert.Contains(t, onNode(0, "list", "pods"), "web")
	onNode(0, "check", "pods", "web")
	onNode(0, "del", "pods", "web")
	assert.NoFileExists(t, h.path("leases/pods/10.1.0.7"))
	now, err := web.State()
	require.NoError(t, err)
	assert.Empty(t, empty.Diff(now))
}

func TestValidate(t *testing.T) {
	h := host{t, t.TempDir()}
	good := h.write("good.conf", `{"name": "good", "type": "absent"}`)
	bad := h.write("bad.conflist", `{
  "cniVersion": "1.0",
  "name": "pods",
  "plugins": [{"typ": "bridge"}]
}`)
	assert.Equal(t,
		`DIR/bad.conflist:2:3: error: cniVersion="1.0": is not a semantic version; write three numbers, as in "1.0.0"
DIR/bad.conflist:4:15: error: plugins[0]: type="": is missing; set it to the name of the plugin's executable
DIR/good.conf:1:1: warning: cniVersion="": is missing; it defaults to 0.1.0; write "cniVersion": "1.0.0"
run-network: DIR/bad.conflist is not valid
`, h.run(1, "validate", "-path=", bad, good))
	h.run(0, "validate", "-path=", good)
	assert.Contains(t, h.run(1, "validate", good), `DIR/good.conf:1:18: error: execute plugin "absent": plugin missing`)
	assert.Contains(t, h.run(1, "status", "good"), "plugin missing")
	assert.NoDirExists(t, h.path("cache"))
}

func TestCommandLine(t *testing.T) {
	h := host{t, t.TempDir()}
	for line, want := range map[string]string{
		"":                       "the command is missing",
		"attach":                 `"attach" is not a command`,
		"gc pods":                `gc takes NETWORK FILE, but got ["pods"]`,
		"list a b":               "list takes [NETWORK]",
		"add a b c -cap mac=1:2": "write name=JSON",
		"add a b c -args x":      `invalid value "x" for flag -args`,
	} {
		assert.Contains(t, h.run(2, strings.Fields(line)...), want)
	}
	assert.Contains(t, h.run(0, "-help"), "validate FILE...")
	assert.Contains(t, h.run(1, "del", "pods", "web"), "no such network")
}

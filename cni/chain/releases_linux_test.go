package chain

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// runNetworkOf returns a function that runs the example run-network of a release, with the plugins and the cache of an
// executing kit.
func runNetworkOf(t *testing.T, commit string) func(k *kit, args ...string) string {
	bin := testenv.Released(t, commit, `go build -buildvcs=false -ldflags=-w -o "$BIN" ./examples/run-network`)
	conf := writeFiles(t, map[string]string{
		"net.conflist": `{"cniVersion":"1.0.0","name":"net","plugins":[{"type":"scripted-a","capabilities":{"mac":true}}]}`,
	})

	return func(k *kit, args ...string) string {
		t.Helper()
		args = append([]string{"-conf", conf, "-path", k.dir, "-cache", k.CacheDir}, args...)
		out, err := exec.CommandContext(t.Context(), filepath.Join(bin, "run-network"), args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
}

func TestRecordsOfReleases(t *testing.T) {
	testenv.Long(t)
	testenv.Root(t)
	last := testenv.LastRelease(t)
	for _, commit := range testenv.StateWriters(t)[1:] { // the first has no run-network
		t.Run(commit, func(t *testing.T) {
			if commit != last {
				testenv.Soak(t, "cni")
			}
			k, path := newKit(t, true, map[string]script{"a": nil}), filepath.Join(t.TempDir(), "c1")
			mountNamespace(t, path)
			runNetworkOf(t, commit)(k, "add", "-args", "K=v", "-cap", `mac="first"`, "net", "c1", path)
			k.forget()

			changed, a := conflist(t, "1.1.0", "b"), Attachment{ContainerID: "c1", IfName: "eth0"}
			require.NoError(t, k.Check(t.Context(), changed, a))
			require.NoError(t, k.Del(t.Context(), changed, a))
			for _, c := range k.seen() {
				assert.Equal(t, path, c.Inv.NetNS)
				assert.Equal(t, "K=v", c.Inv.Args)
				assert.JSONEq(t, `{"mac":"first"}`, c.key(t, "runtimeConfig"))
				assert.Contains(t, c.key(t, "prevResult"), "10.0.0.2")
			}
			assert.Equal(t, []string{"CHECK a", "DEL a"}, k.order())
			assert.Empty(t, k.keys())
		})
	}
}

func TestRollBackAfterAFailedRestart(t *testing.T) {
	testenv.Long(t)
	if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
		return
	}
	runNetwork := runNetworkOf(t, testenv.LastRelease(t))

	for _, attach := range []func(*kit, Attachment){firstAddInCacheDir, firstAdd} {
		o := newOutage(t, attach)
		old := newKit(t, true, map[string]script{"a": nil, "b": nil})
		old.CacheDir = o.CacheDir

		assert.Contains(t, runNetwork(old, "list", "-libcni", o.LibcniDirs[0]), o.pod.NetNS)
		runNetwork(old, "del", "-libcni", o.LibcniDirs[0], "net", "c1")
		require.NotEmpty(t, old.seen())
		del := old.seen()[0]
		assert.Equal(t, cni.CommandDel, del.Inv.Command)
		assert.Equal(t, []string{"scripted-b", o.pod.NetNS, "K=new"}, []string{del.Plugin, del.Inv.NetNS, del.Inv.Args})
		assert.Empty(t, o.keys())
	}
}

func TestRollBackWithARunningContainer(t *testing.T) {
	testenv.Long(t)
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	runNetwork := runNetworkOf(t, testenv.LastRelease(t))

	for _, libcniDirs := range [][]string{nil, {t.TempDir()}} {
		k, path := newKit(t, true, map[string]script{"a": nil}), filepath.Join(t.TempDir(), "c1")
		k.LibcniDirs = libcniDirs
		mountNamespace(t, path, ownMAC) // so that the record has an index
		_, err := k.Add(t.Context(), conflist(t, "1.0.0", "a"), Attachment{ContainerID: "c1", NetNS: path, IfName: "eth0"})
		require.NoError(t, err)
		k.forget()

		args := []string{"del", "net", "c1"}
		for _, dir := range libcniDirs {
			args = append(args, "-libcni", dir)
		}
		runNetwork(k, args...)
		require.Len(t, k.seen(), 1)
		assert.Equal(t, path, k.seen()[0].Inv.NetNS)
		assert.Contains(t, k.seen()[0].key(t, "prevResult"), "10.0.0.2")
		assert.Empty(t, k.keys())
	}
}

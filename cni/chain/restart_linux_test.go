package chain

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// outage is a container that has lost its namespace, and could not restart because its plugins fail every command.
// Its first ADD had the plugin a, the second had b, another version and other parameters.
type outage struct {
	*kit
	plugins script // of both
	list    *List
	pod     Attachment
	log     strings.Builder
}

// newOutage calls attach for the first ADD.
func newOutage(t *testing.T, attach func(*kit, Attachment)) *outage {
	o := &outage{plugins: script{}, list: conflist(t, "1.0.0", "b")}
	o.kit = newKit(t, false, map[string]script{"a": o.plugins, "b": o.plugins})
	o.LibcniDirs = []string{t.TempDir()}
	o.Log = slog.New(slog.NewTextHandler(&o.log, nil))
	o.pod = Attachment{ContainerID: "c1", NetNS: filepath.Join(t.TempDir(), "c1"), IfName: "eth0"}
	mountNamespace(t, o.pod.NetNS)
	attach(o.kit, o.pod)

	mountNamespace(t, o.pod.NetNS)
	o.pod.Args = cni.Args{{Key: "K", Value: "new"}}
	o.plugins[cni.CommandAdd] = reply{Code: cni.CodeInternal, Msg: "connection refused"}
	o.plugins[cni.CommandDel] = o.plugins[cni.CommandAdd]
	require.Error(t, o.restart())
	o.forget()
	return o
}

func (o *outage) restart() error {
	_, err := o.Add(o.t.Context(), o.list, o.pod)
	return err
}

// requireBothDeleted checks that each ADD has had a DEL with its own plugin and parameters.
func (o *outage) requireBothDeleted(t *testing.T, path string) {
	t.Helper()
	calls := o.seen()
	require.GreaterOrEqual(t, len(calls), 2)
	second, first := calls[0], calls[1]

	assert.Equal(t, "DEL b", second.String())
	assert.Equal(t, "K=new", second.Inv.Args)
	assert.Empty(t, second.key(t, "prevResult"))
	assert.Equal(t, path, second.Inv.NetNS)

	assert.Equal(t, "DEL a", first.String())
	assert.Equal(t, "K=v", first.Inv.Args)
	assert.Equal(t, `"0.4.0"`, first.key(t, "cniVersion"))
	assert.JSONEq(t, oldResult, first.key(t, "prevResult"))
	assert.JSONEq(t, `{"mac":"first"}`, first.key(t, "runtimeConfig"))
	assert.Equal(t, path, first.Inv.NetNS, "sbr needs a namespace")
}

// firstAdd attaches a container as libcniFile describes it.
func firstAdd(k *kit, a Attachment) {
	r := k.Runner
	r.Executor = cni.Builtin{"scripted-a": handler{k, "scripted-a", script{cni.CommandAdd: {Print: oldResult}}}}
	l := parsed(k.t, `{"cniVersion":"0.4.0","name":"net","type":"scripted-a","capabilities":{"mac":true}}`)
	a.Args, a.Capabilities = cni.Args{{Key: "K", Value: "v"}}, map[string]any{"mac": "first"}

	_, err := r.Add(k.t.Context(), l, a)
	require.NoError(k.t, err)
}

// firstAddInCacheDir is firstAdd before the runtime has set LibcniDirs.
func firstAddInCacheDir(k *kit, a Attachment) {
	dirs := k.LibcniDirs
	k.LibcniDirs = nil
	firstAdd(k, a)
	k.LibcniDirs = dirs
}

// libcniAdd writes a file of libcni.
func libcniAdd(file string) func(*kit, Attachment) {
	return func(k *kit, _ Attachment) {
		text := strings.Replace(file, "{", `{"netns":"/absent","capabilityArgs":{"mac":"first"},`, 1)
		require.NoError(k.t, os.Mkdir(filepath.Join(k.LibcniDirs[0], "results"), 0o700))
		require.NoError(k.t, os.WriteFile(filepath.Join(k.LibcniDirs[0], "results/net-c1-eth0"), []byte(text), 0o600))
	}
}

func TestFailedRestartKeepsTheResult(t *testing.T) {
	if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
		return
	}
	for name, attach := range map[string]func(*kit, Attachment){
		"CacheDir":   firstAddInCacheDir,
		"LibcniDirs": firstAdd,
		"libcni":     libcniAdd(libcniFile("net", "c1")),
	} {
		t.Run(name, func(t *testing.T) { testFailedRestartKeepsTheResult(t, attach) })
	}

	t.Run("libcni's configuration is no JSON", func(t *testing.T) {
		o := newOutage(t, libcniAdd(strings.Replace(libcniFile("net", "c1"), storedConfig("net"), `"e3s="`, 1)))
		clear(o.plugins)
		require.NoError(t, o.restart())
		assert.Contains(t, o.seen()[1].key(t, "prevResult"), "10.0.0.9")
	})
}

func testFailedRestartKeepsTheResult(t *testing.T, attach func(*kit, Attachment)) {
	t.Run("for the next ADD", func(t *testing.T) {
		o := newOutage(t, attach)
		require.Error(t, o.restart())
		o.forget()

		clear(o.plugins)
		require.NoError(t, o.restart())
		o.requireBothDeleted(t, o.pod.NetNS)
	})
	t.Run("for DEL", func(t *testing.T) {
		o := newOutage(t, attach)
		require.Error(t, o.Del(t.Context(), o.list, o.pod))
		o.forget()

		clear(o.plugins)
		require.NoError(t, o.Del(t.Context(), o.list, o.pod))
		o.requireBothDeleted(t, o.pod.NetNS)
		assert.Empty(t, o.keys())
	})
	t.Run("for GC after another reboot", func(t *testing.T) {
		o := newOutage(t, attach)
		mountNamespace(t, o.pod.NetNS)

		clear(o.plugins)
		require.NoError(t, o.GC(t.Context(), o.list, nil))
		o.requireBothDeleted(t, "")
		assert.Empty(t, o.keys())
	})
	t.Run("if the runtime is killed", func(t *testing.T) {
		o := newOutage(t, attach)
		killed := o.Runner
		killed.Executor = hook{o.Executor, func(_ context.Context, inv cni.Invocation) {
			if inv.Command == cni.CommandAdd {
				panic("killed")
			}
		}}
		require.PanicsWithValue(t, "killed", func() { _, _ = killed.Add(t.Context(), o.list, o.pod) })
		o.forget()

		clear(o.plugins)
		require.NoError(t, o.Del(t.Context(), o.list, o.pod))
		o.requireBothDeleted(t, o.pod.NetNS)
	})
	t.Run("until its DEL has succeeded", func(t *testing.T) { // then the address may be another container's
		o := newOutage(t, attach)
		o.Executor.(cni.Builtin)["scripted-a"] = handler{o.kit, "scripted-a", nil}
		require.Error(t, o.Del(t.Context(), o.list, o.pod))
		require.Error(t, o.Del(t.Context(), o.list, o.pod))
		assert.Equal(t, []string{"DEL b", "DEL a", "DEL b"}, o.order())
	})
	t.Run("until the container has started", func(t *testing.T) {
		o := newOutage(t, attach)
		o.log.Reset()
		delete(o.plugins, cni.CommandAdd)
		require.NoError(t, o.restart())
		assert.Contains(t, o.log.String(), "addresses=[10.0.0.9/24]")
		o.forget()

		clear(o.plugins)
		require.NoError(t, o.Del(t.Context(), o.list, o.pod))
		assert.Equal(t, []string{"DEL b"}, o.order())
	})
}

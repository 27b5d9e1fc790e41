package chain

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/foreign"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// slot is one namespace that containers take turns in. Its plugin is the model, which removes interfaces by name.
type slot struct {
	*model
	path string
}

// The seeds of models whose records are whole, or as from an old kernel or from libcni.
const wholeRecords, withoutCookies, withoutIdentities = 0, 1, 2

func newSlot(t *testing.T, seed int, commands ...string) slot {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	s := slot{model: newModel(t, seed)}
	s.path = filepath.Join(s.dir, "slot")
	s.mood = working
	mountNamespace(t, s.path, commands...)
	return s
}

func (s slot) pod(id string) Attachment {
	return Attachment{ContainerID: id, NetNS: s.path, IfName: "eth0"}
}

func (s slot) tryAdd(network, id string) error {
	_, err := s.Add(s.t.Context(), s.list(network), s.pod(id))
	if err == nil && s.omitted != nil {
		file := s.cachedFiles()[key{network, id, "eth0"}]
		require.NoError(s.t, os.WriteFile(file, s.omitted.ReplaceAll(s.read(file), nil), 0o600))
	}
	return err
}

// keepsAfterDel runs a DEL with the path, and reports whether the namespace still has eth0.
func (s slot) keepsAfterDel(network, id string) bool {
	s.t.Helper()
	require.NoError(s.t, s.Del(s.t.Context(), s.list(network), s.pod(id)))
	return s.hasInterface()
}

func (s slot) hasInterface() bool {
	_, found := foreign.Find(s.path, "eth0")
	return found
}

func TestDelRemovesOnlyItsOwnInterface(t *testing.T) {
	for _, seed := range []int{wholeRecords, withoutCookies, withoutIdentities} {
		succeeded := func(t *testing.T) slot {
			s := newSlot(t, seed)
			require.NoError(t, s.tryAdd("net", "first"))
			mountNamespace(t, s.path)
			require.NoError(t, s.tryAdd("net", "second"))
			return s
		}

		t.Run(fmt.Sprint("the dead container first/seed=", seed), func(t *testing.T) {
			s := succeeded(t)
			assert.True(t, s.keepsAfterDel("net", "first"))
			assert.True(t, s.keepsAfterDel("net", "first"), "again, without a record")
			assert.False(t, s.keepsAfterDel("net", "second"))
		})
		t.Run(fmt.Sprint("its successor first/seed=", seed), func(t *testing.T) {
			assert.False(t, succeeded(t).keepsAfterDel("net", "second"))
		})
		t.Run(fmt.Sprint("after a refusal for another network/seed=", seed), func(t *testing.T) {
			s := newSlot(t, seed)
			require.NoError(t, s.tryAdd("net", "c1"))
			require.ErrorIs(t, s.tryAdd("other", "c1"), ErrAttached)
			assert.True(t, s.keepsAfterDel("other", "c1"))
			assert.False(t, s.keepsAfterDel("net", "c1"))
		})
	}

	t.Run("a stranger has replaced it", func(t *testing.T) {
		testenv.Since(t, 5, 14, "SO_NETNS_COOKIE")
		s := newSlot(t, wholeRecords)
		require.NoError(t, s.tryAdd("net", "c1"))
		runIP(t, s.path, "link del eth0", otherMAC)
		assert.True(t, s.keepsAfterDel("net", "c1"))
	})
	t.Run("the caller passes another container's path", func(t *testing.T) {
		s, other := newSlot(t, wholeRecords), newSlot(t, wholeRecords, otherMAC, otherIP)
		require.NoError(t, s.tryAdd("net", "c1"))
		require.NoError(t, s.Del(t.Context(), s.list("net"), other.pod("c1")))
		assert.True(t, other.hasInterface())
		assert.False(t, s.hasInterface(), "the cached path still leads to its own")
	})
	t.Run("the cleanup before an ADD", func(t *testing.T) {
		s := newSlot(t, wholeRecords)
		s.mood = down
		require.ErrorAs(t, s.tryAdd("net", "c1"), new(*RollbackError))

		s.mood = working
		mountNamespace(t, s.path, otherMAC)
		require.Error(t, s.tryAdd("net", "c1"))
		assert.True(t, s.hasInterface())
	})
}

// Firecracker's SDK sends a DEL under the new ID before each ADD.
func TestDelBeforeAdd(t *testing.T) {
	t.Run("clears an interface without an owner", func(t *testing.T) {
		s := newSlot(t, wholeRecords)
		require.NoError(t, s.tryAdd("net", "of-an-earlier-namespace"))
		mountNamespace(t, s.path, otherMAC)

		assert.False(t, s.keepsAfterDel("net", "new"))
		require.NoError(t, s.tryAdd("net", "new"))
	})
	t.Run("spares a cached one, and the ADD names the owner", func(t *testing.T) {
		s := newSlot(t, wholeRecords)
		require.NoError(t, s.tryAdd("net", "old"))
		assert.True(t, s.keepsAfterDel("net", "new"))
		require.ErrorContains(t, s.tryAdd("net", "new"), "interface eth0 belongs to net/old/eth0")
		assert.True(t, s.keepsAfterDel("net", "new"))

		require.NoError(t, os.Remove(s.cachedFiles()[key{"net", "old", "eth0"}]))
		assert.False(t, s.keepsAfterDel("net", "new"), "the owner is gone")
	})
}

func TestAddThatFindsAStrangersInterface(t *testing.T) {
	t.Run("it stays through every DEL", func(t *testing.T) {
		s := newSlot(t, wholeRecords, otherMAC)
		require.ErrorContains(t, s.tryAdd("net", "c1"), "interface eth0 existed before this ADD")
		assert.Empty(t, s.keys())
		assert.True(t, s.keepsAfterDel("net", "c1"))
		require.NoError(t, s.GC(t.Context(), s.list("net"), nil))
		assert.True(t, s.keepsAfterDel("net", "c1"))

		runIP(t, s.path, "link del eth0")
		require.NoError(t, s.GC(t.Context(), s.list("net"), nil))
		assert.Empty(t, namesIn(t, string(s.notes())))
	})
	t.Run("the runtime is killed", func(t *testing.T) {
		s := newSlot(t, wholeRecords, otherMAC)
		killed := s.Runner
		killed.Executor = hook{s.Executor, func(context.Context, cni.Invocation) { panic(killing) }}
		require.Panics(t, func() { _, _ = killed.Add(t.Context(), s.list("net"), s.pod("c1")) })

		require.NoError(t, s.GC(t.Context(), s.list("net"), nil))
		assert.True(t, s.keepsAfterDel("net", "c1"))
	})
	t.Run("a plugin that adjusts it can restore it", func(t *testing.T) {
		path := newSlot(t, wholeRecords, otherMAC).path
		k := newKit(t, false, map[string]script{"a": nil, "b": {cni.CommandAdd: {Code: cni.CodeInternal, Msg: "exists"}}})
		a := Attachment{ContainerID: "c1", NetNS: path, IfName: "eth0"}

		_, err := k.Add(t.Context(), conflist(t, "1.0.0", "a", "b"), a)
		require.Error(t, err)
		_, err = k.Add(t.Context(), conflist(t, "1.0.0", "a"), a)
		require.NoError(t, err)
		require.NoError(t, k.Del(t.Context(), conflist(t, "1.0.0", "a"), a))

		var withPath []string
		for _, c := range k.seen() {
			withPath = append(withPath, fmt.Sprint(c, " ", c.Inv.NetNS == path))
		}
		assert.Equal(t,
			[]string{"ADD a true", "ADD b true", "DEL b false", "DEL a true", "ADD a true", "DEL a true"}, withPath)
		assert.Empty(t, namesIn(t, string(k.notes())))
	})
}

func TestDelOfAnUnknownAttachment(t *testing.T) {
	s := newSlot(t, wholeRecords, otherMAC)
	process := exec.Command("sleep", "600")
	host, err := netns.Open(s.path)
	require.NoError(t, err)
	defer host.Close()
	require.NoError(t, host.Do(process.Start))
	defer func() {
		_ = process.Process.Kill()
		_ = process.Wait()
	}()

	t.Run("with a PID that may be anybody's", func(t *testing.T) {
		a := s.pod("c1")
		a.NetNS = fmt.Sprintf("/proc/%d/ns/net", process.Process.Pid)
		require.NoError(t, s.Del(t.Context(), s.list("net"), a))
		assert.True(t, s.hasInterface())
	})
	t.Run("but a record without an identity knows its container by the IP", func(t *testing.T) {
		k, a := newKit(t, false, map[string]script{"a": {cni.CommandAdd: {Print: `{"cniVersion": "1.0.0",
			"interfaces": [{"name": "eth0", "mac": "02:00:00:00:00:77", "sandbox": "x"}],
			"ips": [{"address": "10.77.0.2/24", "interface": 0}]}`}}}), s.pod("c2")
		a.NetNS = fmt.Sprintf("/proc/%d/ns/net", process.Process.Pid)
		k.LibcniDirs = []string{t.TempDir()}
		_, err := k.Add(t.Context(), conflist(t, "1.0.0", "a"), a)
		require.NoError(t, err)

		file := filepath.Join(k.LibcniDirs[0], "results", "net-c2-eth0")
		require.NoError(t, os.WriteFile(file, bytes.Replace(s.read(file), []byte(`"cnikit"`), []byte(`"x"`), 1), 0o600))
		require.NoError(t, host.Do(exec.Command(testenv.Tool(t, "ip"), "addr", "add", "10.77.0.2/24", "dev", "eth0").Run))

		require.NoError(t, k.Del(t.Context(), conflist(t, "1.0.0", "a"), a))
		assert.Equal(t, a.NetNS, k.seen()[1].Inv.NetNS)
	})
	t.Run("with the host's namespace", func(t *testing.T) {
		for _, ifName := range []string{"eth0", "absent"} { // the plugin loopback would set lo down
			k, a := newKit(t, false, map[string]script{"a": nil}), s.pod("c1")
			a.IfName = ifName
			require.NoError(t, host.Do(func() error { return k.Del(t.Context(), conflist(t, "1.0.0", "a"), a) }))
			assert.Empty(t, k.seen()[0].Inv.NetNS, ifName)
		}
	})
}

// A meta plugin that shares its runtime's cache has two records of one interface.
func TestNestedDelGetsThePath(t *testing.T) {
	s := newSlot(t, wholeRecords)
	require.NoError(t, s.tryAdd("net", "c1"))

	t.Setenv("CNI_COMMAND", "DEL")
	k := newKit(t, false, map[string]script{"a": nil})
	k.CacheDir = s.CacheDir
	require.NoError(t, k.Del(t.Context(), otherNetwork(t), s.pod("c1")))
	assert.Equal(t, s.path, k.seen()[0].Inv.NetNS)
}

func TestUsualDelReadsNoOtherRecord(t *testing.T) {
	testenv.Since(t, 5, 14, "SO_NETNS_COOKIE")
	for _, libcniDirs := range [][]string{nil, {t.TempDir()}} {
		s := newSlot(t, wholeRecords)
		s.LibcniDirs = libcniDirs
		require.NoError(t, s.tryAdd("net", "c1"))
		cached, err := s.cache().load(key{"net", "c1", "eth0"})
		require.NoError(t, err)

		check := func(cached *record, passed string) {
			d := deletion{key: key{"net", "c1", "eth0"}, cached: cached, passed: passed}
			d.others = func(pathTarget) (iter.Seq[entry], error) {
				t.Fatal("the whole cache is read")
				return nil, nil
			}
			assert.Equal(t, s.path, pathForDel(d))
		}
		check(cached, s.path)
		check(cached, "")

		runIP(t, s.path, "link del eth0")
		check(cached, s.path)
		check(nil, s.path)

		require.NoError(t, netns.Remove(s.path))
		check(cached, s.path)
	}
}

// lockingPlugin creates the path of the namespace, and fails.
type lockingPlugin struct{}

func (lockingPlugin) Handle(_ context.Context, inv cni.Invocation) ([]byte, error) {
	return nil, cni.Errorf(cni.CodeInternal, "unknown FS magic (%v)", os.WriteFile(inv.NetNS, nil, 0o600))
}

func TestDelContinuesOnceTheNamespaceIsGone(t *testing.T) {
	testenv.Root(t)
	l := abc(t, "1.0.0")
	for name, test := range map[string]struct {
		change func(t *testing.T, path string)
		want   []string
	}{
		"running":  {func(*testing.T, string) {}, []string{"DEL c", "DEL b"}},
		"replaced": {func(t *testing.T, path string) { mountNamespace(t, path) }, []string{"DEL c", "DEL b", "DEL a"}},
		"removed": {
			func(t *testing.T, path string) { require.NoError(t, netns.Remove(path)) }, []string{"DEL c", "DEL b", "DEL a"},
		},
		"unmounted": {
			func(t *testing.T, path string) { require.NoError(t, syscall.Unmount(path, syscall.MNT_DETACH)) },
			[]string{"DEL c", "DEL b", "DEL a"},
		},
	} {
		for _, passes := range []bool{true, false} {
			t.Run(fmt.Sprint(name, "/passed=", passes), func(t *testing.T) {
				k := newKit(t, false, map[string]script{"a": nil, "b": {cni.CommandDel: {Code: 999, Msg: "no"}}, "c": nil})
				a := Attachment{ContainerID: "c1", NetNS: filepath.Join(t.TempDir(), "c1"), IfName: "eth0"}
				mountNamespace(t, a.NetNS)
				_, err := k.Add(t.Context(), l, a)
				require.NoError(t, err)
				k.forget()

				test.change(t, a.NetNS)
				if !passes {
					a.NetNS = ""
				}
				requireFailureOfB(t, k.Del(t.Context(), l, a), cni.CommandDel, "no")
				assert.Equal(t, test.want, k.order())
				assert.Equal(t, []string{"net/c1/eth0"}, k.keys())
			})
		}
	}

	t.Run("a missing plugin, and a record of libcni", func(t *testing.T) {
		k := inheriting(t, map[string]string{"results/net-c1-eth0": oldResult})
		require.ErrorIs(t, k.Del(t.Context(), conflist(t, "1.0.0", "a", "absent"), pod()), cni.ErrPluginNotFound)
		assert.Equal(t, []string{"DEL a"}, k.order())
	})
	t.Run("a plugin that leaves a file at the missing path, as sbr does", func(t *testing.T) {
		k := newKit(t, false, map[string]script{"a": nil, "b": {cni.CommandDel: {Code: 999, Msg: "no"}}, "c": nil})
		a := Attachment{ContainerID: "c1", NetNS: filepath.Join(t.TempDir(), "c1"), IfName: "eth0"}
		plugins := k.Executor.(cni.Builtin)
		plugins["locking"] = lockingPlugin{}

		withLock, err := Parse([]byte(`{"cniVersion": "1.0.0", "name": "net",
			"plugins": [{"type": "scripted-a"}, {"type": "locking"}]}`))
		require.NoError(t, err)
		require.Error(t, k.Del(t.Context(), withLock, a))
		assert.Empty(t, k.seen()[0].Inv.NetNS)
	})
	t.Run("a running process", func(t *testing.T) {
		testenv.Since(t, 5, 14, "SO_NETNS_COOKIE")
		k := newKit(t, false, map[string]script{"a": nil, "b": {cni.CommandDel: {Code: 999, Msg: "no"}}, "c": nil})
		_, err := k.Add(t.Context(), l, Attachment{ContainerID: "c1", NetNS: "/proc/self/ns/net", IfName: "pod0"})
		require.NoError(t, err)
		k.forget()

		require.Error(t, k.Del(t.Context(), l, Attachment{ContainerID: "c1", IfName: "pod0"}))
		assert.Equal(t, []string{"DEL c", "DEL b"}, k.order())
	})
}

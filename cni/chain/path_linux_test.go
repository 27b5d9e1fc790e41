package chain

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The interface of the attachment, and the arguments of ip(8) that create it and those of other containers.
const (
	wholeResult = `{"interfaces":[{"name":"eth0","mac":"02:00:00:00:00:0A","sandbox":"x"}],
		"ips":[{"address":"10.0.0.2/24","interface":0}]}`
	ownMAC   = "link add eth0 address 02:00:00:00:00:0a type veth peer name peer0"
	otherMAC = "link add eth0 address 02:00:00:00:00:0b type veth peer name peer0"
	ownIP    = "address add 10.0.0.2/24 dev eth0"
	otherIP  = "address add 10.0.0.3/24 dev eth0"
)

// mountNamespace creates a namespace at path, in place of the one that is there, and runs ip(8) in it.
func mountNamespace(t *testing.T, path string, commands ...string) {
	t.Helper()
	require.NoError(t, netns.Remove(path))
	ns, err := netns.Create(path)
	require.NoError(t, err)
	t.Cleanup(func() { // until then, no other namespace gets its inode number
		assert.NoError(t, ns.Close())
		assert.NoError(t, netns.Remove(path))
	})
	runIP(t, path, commands...)
}

// runIP runs ip(8) in the namespace at path.
func runIP(t *testing.T, path string, commands ...string) {
	t.Helper()
	ip := exec.Command(testenv.Tool(t, "ip"), "-batch", "-")
	ip.Stdin = strings.NewReader(strings.Join(commands, "\n"))
	ip.Stderr = t.Output()
	require.NoError(t, netns.Within(path, ip.Run))
}

// attachedAt returns a kit that has attached container c1 at path, with this result.
func attachedAt(t *testing.T, path, result string) (*kit, *List) {
	t.Helper()
	k, l := newKit(t, false, map[string]script{"a": {cni.CommandAdd: {Print: result}}}), conflist(t, "1.0.0", "a")
	_, err := k.Add(t.Context(), l, Attachment{ContainerID: "c1", NetNS: path, IfName: "eth0"})
	require.NoError(t, err)
	k.forget()
	return k, l
}

// assertPathOfDeletions checks the path that the plugin gets from a Del with and without a path, and from GC.
func assertPathOfDeletions(t *testing.T, k *kit, l *List, want string) {
	t.Helper()
	assertPathsOfDeletions(t, k, l, want, want)
}

// assertPathsOfDeletions is assertPathOfDeletions where it matters whether the caller passes the path.
func assertPathsOfDeletions(t *testing.T, k *kit, l *List, want, wantIfPassed string) {
	t.Helper()
	c1 := key{"net", "c1", "eth0"}
	cached, err := k.cache().load(c1)
	require.NoError(t, err)

	require.NoError(t, k.Del(t.Context(), l, Attachment{ContainerID: "c1", IfName: "eth0"}))
	require.NoError(t, k.cache().save(c1, *cached))
	require.NoError(t, k.GC(t.Context(), l, nil))
	require.NoError(t, k.cache().save(c1, *cached))
	require.NoError(t, k.Del(t.Context(), l, Attachment{ContainerID: "c1", NetNS: cached.NetNS, IfName: "eth0"}))

	calls := k.seen()
	assert.Equal(t, want, calls[0].Inv.NetNS, "Del")
	assert.Equal(t, want, calls[1].Inv.NetNS, "GC")
	assert.Equal(t, wantIfPassed, calls[len(calls)-1].Inv.NetNS, "Del with the path")
}

// changeRecord edits the record of container c1.
func (k *kit) changeRecord(change func(*record)) {
	k.t.Helper()
	cached, err := k.cache().load(key{"net", "c1", "eth0"})
	require.NoError(k.t, err)
	change(cached)
	require.NoError(k.t, k.cache().save(cached.key(), *cached))
}

func TestCachedPathThatIsNoNamespace(t *testing.T) {
	for name, test := range map[string]struct {
		create func(path string) error
		passed bool
	}{
		"leads nowhere":             {func(string) error { return nil }, true},
		"a dangling link":           {func(path string) error { return os.Symlink("absent", path) }, true},
		"a link to /dev/null":       {func(path string) error { return os.Symlink(os.DevNull, path) }, true},
		"a plain file":              {func(path string) error { return os.WriteFile(path, nil, 0o600) }, false},
		"a directory":               {func(path string) error { return os.Mkdir(path, 0o700) }, false},
		"another kind of namespace": {func(path string) error { return os.Symlink("/proc/self/ns/uts", path) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "c1")
			k, l := attachedAt(t, path, wholeResult)
			require.NoError(t, test.create(path))
			assertPathOfDeletions(t, k, l, map[bool]string{true: path}[test.passed])
		})
	}

	t.Run("/dev/null", func(t *testing.T) {
		k, l := attachedAt(t, os.DevNull, wholeResult)
		assertPathOfDeletions(t, k, l, os.DevNull)
	})
	t.Run("/dev/null of several containers", func(t *testing.T) {
		k, l := attachedAt(t, os.DevNull, wholeResult)
		_, err := k.Add(t.Context(), l, Attachment{ContainerID: "c2", NetNS: os.DevNull, IfName: "eth0"})
		require.NoError(t, err)
		k.forget()
		assertPathOfDeletions(t, k, l, os.DevNull)
	})
}

func TestCachedPathByIdentity(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	attached := func(t *testing.T, commands ...string) (k *kit, l *List, path string) {
		path = filepath.Join(t.TempDir(), "c1")
		mountNamespace(t, path, commands...)
		k, l = attachedAt(t, path, wholeResult)
		return k, l, path
	}

	t.Run("the same namespace without the interface", func(t *testing.T) {
		k, l, path := attached(t)
		assertPathOfDeletions(t, k, l, path)
	})
	t.Run("another namespace, even with the same addresses", func(t *testing.T) {
		k, l, path := attached(t)
		mountNamespace(t, path, ownMAC, ownIP)
		assertPathOfDeletions(t, k, l, "")
	})
	t.Run("another inode, without a cookie", func(t *testing.T) {
		k, l, path := attached(t)
		k.changeRecord(func(r *record) { r.Identity.Cookie = 0 })
		mountNamespace(t, path)
		assertPathsOfDeletions(t, k, l, "", path) // it has nothing to remove
	})
	t.Run("another boot", func(t *testing.T) {
		k, l, _ := attached(t, ownMAC, ownIP)
		k.changeRecord(func(r *record) { r.Identity.Boot = "earlier" })
		assertPathOfDeletions(t, k, l, "")
	})
	t.Run("the same inode with another cookie", func(t *testing.T) {
		testenv.Since(t, 5, 14, "SO_NETNS_COOKIE")
		k, l, _ := attached(t, ownMAC, ownIP)
		k.changeRecord(func(r *record) { r.Identity.Cookie++ })
		assertPathOfDeletions(t, k, l, "")
	})
	t.Run("the same cookie, and the container has changed its addresses", func(t *testing.T) {
		testenv.Since(t, 5, 14, "SO_NETNS_COOKIE")
		k, l, path := attached(t, otherMAC, otherIP)
		assertPathOfDeletions(t, k, l, path)
	})
}

// Before Linux 5.14 a new namespace may have the identity of the old one, and libcni's records have no identity.
func TestCachedPathByInterface(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	const (
		withoutMAC = `{"ips":[{"address":"10.0.0.2/24"}]}`
		withoutIPs = `{"interfaces":[{"name":"eth0","mac":"02:00:00:00:00:0a","sandbox":"x"}]}`
		renamed    = "link add nic0 address 02:00:00:00:00:0a type veth peer name peer1"
	)
	for name, test := range map[string]struct {
		result   string
		commands []string
		passed   bool
	}{
		"another MAC and other IPs": {wholeResult, []string{otherMAC, otherIP}, false},
		"unchanged":                 {wholeResult, []string{ownMAC, ownIP}, true},
		"no interface":              {wholeResult, nil, true},
		"only another MAC":          {wholeResult, []string{otherMAC, ownIP}, true},
		"only other IPs":            {wholeResult, []string{ownMAC, otherIP}, true},
		"a further IP":              {wholeResult, []string{otherMAC, otherIP, ownIP}, true},
		"another prefix length":     {wholeResult, []string{otherMAC, "address add 10.0.0.2/32 dev eth0"}, true},
		"only a link-local address": {wholeResult, []string{otherMAC, "address add fe80::1/64 dev eth0"}, true},
		"ours has another name":     {wholeResult, []string{otherMAC, otherIP, renamed}, true},
		"theirs has another name":   {wholeResult, []string{otherMAC, otherIP, "link set eth0 name eth1"}, true},
		"the result has no MAC":     {withoutMAC, []string{otherMAC, otherIP}, true},
		"the result has no IP":      {withoutIPs, []string{otherMAC, otherIP}, true},
	} {
		for lack, change := range map[string]func(*record){
			"no cookie":   func(r *record) { r.Identity.Cookie = 0 },
			"no identity": func(r *record) { r.Identity = nil },
		} {
			t.Run(name+"/"+lack, func(t *testing.T) {
				path := filepath.Join(t.TempDir(), "c1")
				mountNamespace(t, path, test.commands...)
				k, l := attachedAt(t, path, test.result)
				k.changeRecord(change)
				assertPathOfDeletions(t, k, l, map[bool]string{true: path}[test.passed])
			})
		}
	}
}

func TestCachedPathThatADeadContainerHadToo(t *testing.T) {
	testenv.Root(t)
	testenv.Since(t, 5, 14, "SO_NETNS_COOKIE")
	path := filepath.Join(t.TempDir(), "shared")
	mountNamespace(t, path)
	k, l := attachedAt(t, path, wholeResult)

	mountNamespace(t, path)
	_, err := k.Add(t.Context(), l, Attachment{ContainerID: "c2", NetNS: path, IfName: "eth0"})
	require.NoError(t, err)
	k.forget()

	require.NoError(t, k.Del(t.Context(), l, Attachment{ContainerID: "c2", IfName: "eth0"}))
	require.NoError(t, k.Del(t.Context(), l, Attachment{ContainerID: "c1", IfName: "eth0"}))
	calls := k.seen()
	assert.Equal(t, path, calls[0].Inv.NetNS, "the live container")
	assert.Empty(t, calls[1].Inv.NetNS, "the dead one")
}

// successorResult describes the interface that otherMAC and otherIP create.
const successorResult = `{"interfaces":[{"name":"eth0","mac":"02:00:00:00:00:0b","sandbox":"x"}],
	"ips":[{"address":"10.0.0.3/24","interface":0}]}`

// addSuccessor caches another container, which the network "other" has attached at path.
func (k *kit) addSuccessor(path string, change func(*record)) {
	k.t.Helper()
	r := record{
		Network: "other", ContainerID: "c2", IfName: "eth0", NetNS: path, Identity: identify(path),
		CNIVersion: "1.0.0", Result: []byte(successorResult),
	}
	change(&r)
	require.NoError(k.t, k.cache().save(r.key(), r))
}

// A cookie identifies the namespace, but not the owner of an interface in it.
func TestCachedPathOfASharedNamespace(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	const thirdMAC = "link set eth0 address 02:00:00:00:00:0c"
	theirs, ours := []string{otherMAC, otherIP}, []string{ownMAC, ownIP}
	unchanged := func(*record) {}
	incomplete := func(r *record) { r.Incomplete, r.Result = true, nil }
	pathInResult := func(r *record) { // as containerd 1.6 stores it
		r.Result = []byte(strings.Replace(successorResult, `"x"`, `"`+r.NetNS+`"`, 1))
		r.NetNS, r.Identity = "", nil
	}

	for name, test := range map[string]struct {
		commands  []string
		successor func(*record)
		passed    bool
	}{
		"their interface":              {theirs, unchanged, false},
		"their ADD is incomplete":      {theirs, incomplete, false},
		"their record has no cookie":   {theirs, func(r *record) { r.Identity.Cookie = 0 }, false},
		"their record has no identity": {theirs, func(r *record) { r.Identity = nil }, false},
		"their path is in the result":  {theirs, pathInResult, false},
		"their path is gone":           {theirs, func(r *record) { r.NetNS = "/absent" }, false},
		"our MAC and their IP":         {[]string{ownMAC, otherIP}, unchanged, false},
		"our IP and a third MAC":       {[]string{ownMAC, thirdMAC, ownIP}, unchanged, false},
		"both results are the same":    {ours, func(r *record) { r.Result = []byte(wholeResult) }, false},
		"ours, and they have no MAC":   {ours, incomplete, false},
		"our interface":                {ours, unchanged, true},
		"ours, and libcni's record":    {ours, func(r *record) { r.Identity = nil }, true},
		"theirs has another name":      {theirs, func(r *record) { r.IfName = "net1" }, true},
		"theirs is of another boot":    {theirs, func(r *record) { r.Identity.Boot = "earlier" }, true},
		"the same container's":         {theirs, func(r *record) { r.ContainerID = "c1" }, true},
	} {
		for _, theirName := range []string{"shared", "alias"} {
			t.Run(name+"/"+theirName, func(t *testing.T) {
				path := filepath.Join(t.TempDir(), "shared")
				alias := filepath.Join(t.TempDir(), "alias")
				mountNamespace(t, path)
				require.NoError(t, os.Symlink(path, alias))

				k, l := attachedAt(t, path, wholeResult) // so the record lacks the index, as an old one does
				runIP(t, path, test.commands...)
				k.addSuccessor(map[string]string{"shared": path, "alias": alias}[theirName], test.successor)

				// Before Linux 5.14 there is no cookie, so only the interface can show that the namespace is still ours.
				recognized := identify(path).Cookie != 0 || slices.Equal(test.commands, ours)
				assertPathOfDeletions(t, k, l, map[bool]string{true: path}[test.passed && recognized])
			})
		}
	}
}

// Otherwise nobody would remove the interface.
func TestGCPassesASharedPathToItsLastContainer(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	path := filepath.Join(t.TempDir(), "shared")
	mountNamespace(t, path)
	k, l := attachedAt(t, path, wholeResult)
	runIP(t, path, otherMAC, otherIP)
	k.addSuccessor(path, func(r *record) { r.Network = "net" })

	require.NoError(t, k.GC(t.Context(), l, nil))
	calls := k.seen()
	assert.Empty(t, calls[0].Inv.NetNS)
	assert.Equal(t, path, calls[1].Inv.NetNS)
}

func TestCachedPathThatLeadsToTheHost(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	path := filepath.Join(t.TempDir(), "c1")
	mountNamespace(t, path, otherMAC) // without an IP
	k, l := attachedAt(t, path, wholeResult)
	k.changeRecord(func(r *record) { r.Identity = nil })

	host, err := netns.Open(path)
	require.NoError(t, err)
	defer host.Close()
	require.NoError(t, host.Do(func() error {
		return k.Del(t.Context(), l, Attachment{ContainerID: "c1", IfName: "eth0"})
	}))
	assert.Empty(t, k.seen()[0].Inv.NetNS)
}

func TestCachedPathThatWeCannotEnter(t *testing.T) {
	if !testenv.OwnUser(t) {
		return
	}
	same, replaced := filepath.Join(t.TempDir(), "same"), filepath.Join(t.TempDir(), "replaced")
	mountNamespace(t, same)
	mountNamespace(t, replaced)
	first, l := attachedAt(t, same, wholeResult)
	second, _ := attachedAt(t, replaced, wholeResult)
	mountNamespace(t, replaced)

	testenv.DropSysAdmin(t)
	assertPathOfDeletions(t, first, l, same)
	assertPathOfDeletions(t, second, l, "")
}

// A record without an identity may be any namespace's, but GC must not examine it again for each other record.
func TestGCExaminesEachRecordOnce(t *testing.T) {
	testenv.Root(t)
	k, l := newKit(t, false, nil), conflist(t, "1.0.0", "a")
	k.Executor = idlePlugin{}
	require.NoError(t, k.cache().makeDirs())

	allocations := func(count int) float64 {
		records := make([]record, count)
		for i := range records {
			path := filepath.Join(t.TempDir(), "netns")
			ns, err := netns.Create(path)
			require.NoError(t, err)
			t.Cleanup(func() { assert.NoError(t, errors.Join(ns.Close(), netns.Remove(path))) })

			records[i] = record{
				Network: "net", ContainerID: fmt.Sprint("c", i), IfName: "eth0", NetNS: path,
				CNIVersion: "1.0.0", Result: []byte(wholeResult),
			}
		}

		return testing.AllocsPerRun(1, func() {
			for _, r := range records {
				require.NoError(t, k.cache().save(r.key(), r))
			}
			require.NoError(t, k.GC(t.Context(), l, nil))
		})
	}
	assert.Less(t, allocations(30), 15*allocations(3))
}

// Two containers may name one namespace by different paths. GC of one must not take the interface of the other.
func TestCacheIndexFindsARivalUnderAnotherPath(t *testing.T) {
	testenv.Root(t)
	path, alias := filepath.Join(t.TempDir(), "netns"), filepath.Join(t.TempDir(), "alias")
	ns, err := netns.Create(path)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, errors.Join(ns.Close(), netns.Remove(path))) })
	require.NoError(t, os.Symlink(path, alias))

	at := inspectPath(path, "eth0")
	d := deletion{key: key{"net", "stale", "eth0"}}
	for name, id := range map[string]*identity{"our record": identify(alias), "libcni's record": nil} {
		r := record{Network: "net", ContainerID: "running", IfName: "eth0", NetNS: alias, Identity: id}
		rival := entry{key: r.key(), record: &r}
		require.True(t, d.isRival(rival, at, hostRefs{ifName: "eth0"}), name)

		index := cacheIndex{entries: []entry{rival}}
		assert.Contains(t, slices.Collect(index.near(d.key, at)), rival, name)
	}
}

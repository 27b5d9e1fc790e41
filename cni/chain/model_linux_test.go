package chain

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestModel lets containers start, crash, reuse namespaces and IDs, and be deleted or collected, while their plugin
// fails and the runtime is killed. It checks three promises:
//
//   - No DEL removes the interface of another cached attachment, whether it has the caller's path or the cached one,
//     and whether it comes from Del, GC or a rollback.
//   - No DEL removes a stranger's interface that the attachment's last ADD has found.
//   - A result stays until a DEL has succeeded with it, or its container has started again.
//
// A failure prints the history. To repeat it, name the subtest, and set CNIKIT_SCALE high enough to reach its seed.
func TestModel(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	for seed := range testenv.Scale(t, 8) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
				return
			}

			m := newModel(t, seed)
			for range 60 {
				m.step()
				m.checkResults()
			}
			m.collectAll()
		})
	}
}

// A mood is how the plugin answers during one step.
type mood string

const (
	working   mood = "working"
	down      mood = "down"                    // every command fails with code 999
	later     mood = "asking for a retry"      // every command fails with code 11
	needsPath mood = "needing a path"          // as sbr does
	full      mood = "out of addresses"        // only ADD fails
	killing   mood = "killed with the runtime" // ADD, after it has created the interface
)

// attempt is one ADD that reached the plugin. Its number determines its addresses.
type attempt int

func (n attempt) ip() string { return fmt.Sprintf("10.0.%d.%d/16", n/200, n%200+1) }

func (n attempt) mac() net.HardwareAddr { return net.HardwareAddr{2, 0, 0, 0, byte(n >> 8), byte(n)} }

// model is a host with a few places for namespaces. It is also the only plugin.
type model struct {
	*kit
	t       *testing.T
	rand    *rand.Rand
	history []string

	dir, aliasDir string         // two paths to the same namespaces
	omitted       *regexp.Regexp // what the records lack; nil if they are whole
	sameMAC       bool           // all interfaces have one MAC address, as a NIC does that is handed on

	mood mood

	attempts attempt
	owners   map[string]key  // by the alias of an interface
	latest   map[key]attempt // the interfaces of earlier ADDs belong to nobody
	results  map[key]attempt // that must be in the cache
	paths    map[key]string  // of the last ADD
	found    map[key]string  // the alias of the interface that the last ADD has found
}

var _ cni.Executor = (*model)(nil)

func newModel(t *testing.T, seed int) *model {
	m := &model{
		kit: newKit(t, false, nil), t: t, rand: rand.New(rand.NewPCG(uint64(seed), 0)),
		dir: t.TempDir(), aliasDir: filepath.Join(t.TempDir(), "alias"),
		owners: map[string]key{}, latest: map[key]attempt{}, results: map[key]attempt{},
		paths: map[key]string{}, found: map[key]string{},
	}
	m.Executor = m
	if seed%2 == 1 {
		m.LibcniDirs = []string{t.TempDir()}
	}
	m.sameMAC = seed%5 == 3
	switch seed % 3 {
	case 1: // as before Linux 5.14
		m.omitted = regexp.MustCompile(`,"cookie":\d+`)
	case 2: // as from libcni
		m.omitted = regexp.MustCompile(`"netnsIdentity":\{[^}]*\},`)
	}
	require.NoError(t, os.Symlink(m.dir, m.aliasDir))

	t.Cleanup(func() {
		m.removeNamespaces()
		if t.Failed() {
			t.Logf("history:\n%s", strings.Join(m.history, "\n"))
		}
	})
	return m
}

func pick[T any](m *model, from ...T) T { return from[m.rand.IntN(len(from))] }

func (m *model) note(format string, args ...any) {
	m.history = append(m.history, fmt.Sprintf(format, args...))
}

func (m *model) list(network string) *List {
	return parsed(m.t, fmt.Sprintf(`{"cniVersion":"1.0.0","name":%q,"plugins":[{"type":"model"}]}`, network))
}

// rarely returns usual, or one time in six, rare. Most steps must meet in one place, or nothing would collide.
func rarely[T any](m *model, rare, usual T) T {
	if m.rand.IntN(6) == 0 {
		return rare
	}
	return usual
}

func (m *model) step() {
	k := key{rarely(m, "other", "net"), pick(m, "c1", "c2", "c3"), rarely(m, "net1", "eth0")}
	slot := rarely(m, "slot2", "slot1")
	path := filepath.Join(pick(m, m.dir, m.aliasDir), slot)
	m.mood = rarely(m, m.badMood(), working)

	switch n := m.rand.IntN(26); {
	case n < 1:
		m.crash(slot)
	case n < 2:
		m.note("reboot")
		m.removeNamespaces()
	case n < 5: // a restart, with the runtime's retries
		m.crash(slot)
		for range 1 + m.rand.IntN(3) {
			m.mood = rarely(m, working, m.badMood())
			m.start(k, path)
		}
	case n < 6:
		m.start(k, path)
	case n < 13:
		m.succeed(k, path)
	case n < 15:
		m.changeAddresses(path, k.ifName)
	case n < 18:
		m.del(k, "")
	case n < 21: // a late DEL with the parameters of the ADD
		m.del(k, m.paths[k])
	case n < 23: // the DEL that follows a refused ADD, and its repetition
		m.start(k, path)
		m.del(k, path)
		m.del(k, path)
	case n < 24:
		m.intrude(path, k.ifName)
		m.start(k, path)
		m.del(k, path)
	default:
		m.collect(k.network)
	}
}

func (m *model) badMood() mood { return pick(m, down, down, later, needsPath, full, killing) }

// crash ends the namespace in a slot, and may leave its mount point.
func (m *model) crash(slot string) {
	m.note("%s crashes", slot)
	path := filepath.Join(m.dir, slot)
	require.NoError(m.t, netns.Remove(path))
	if pick(m, true, false) {
		require.NoError(m.t, os.WriteFile(path, nil, 0o600))
	}
}

func (m *model) removeNamespaces() {
	for _, slot := range namesIn(m.t, m.dir) {
		assert.NoError(m.t, netns.Remove(filepath.Join(m.dir, slot)))
	}
}

// start runs an ADD in the namespace at path, which it creates if there is none.
func (m *model) start(k key, path string) {
	if identify(path) == nil {
		mountPoint := filepath.Join(m.dir, filepath.Base(path))
		require.NoError(m.t, netns.Remove(mountPoint))
		ns, err := netns.Create(mountPoint)
		require.NoError(m.t, err)
		require.NoError(m.t, ns.Close())
	}

	m.note("Add %s at %s, %s", k, path, m.mood)
	m.paths[k] = path
	defer func() {
		if cause := recover(); cause != nil && cause != killing {
			panic(cause)
		}
	}()
	a := Attachment{ContainerID: k.containerID, NetNS: path, IfName: k.ifName}
	if _, err := m.Add(m.t.Context(), m.list(k.network), a); err != nil {
		m.note("  %v", err)
		return
	}
	m.results[k] = m.latest[k]

	if m.omitted != nil && m.rand.IntN(4) > 0 {
		file := m.cachedFiles()[k]
		require.NoError(m.t, os.WriteFile(file, m.omitted.ReplaceAll(m.read(file), nil), 0o600))
	}
}

// succeed takes over a namespace as Firecracker's SDK does: a DEL under the new ID clears the old interface.
// If that is still somebody's, the user may remove it by hand.
func (m *model) succeed(k key, path string) {
	m.del(k, path)
	if pick(m, true, false) {
		m.note("%s at %s is removed by hand", k.ifName, path)
		m.withLink(path, k.ifName, func(conn *nl.Conn, link netlink.Link) { require.NoError(m.t, conn.DelLink(link)) })
	}
	m.start(k, path)
}

// stranger owns the interfaces that another runtime has created.
func stranger() key { return key{containerID: "stranger"} }

// intrude is another runtime that creates an interface, if the name is free.
func (m *model) intrude(path, ifName string) {
	m.note("a stranger creates %s at %s", ifName, path)
	m.attempts++
	_ = m.addLink(stranger(), m.attempts, m.attempts.mac(), path, ifName)
}

func (m *model) del(k key, path string) {
	m.note("Del %s at %q, %s", k, path, m.mood)
	a := Attachment{ContainerID: k.containerID, NetNS: path, IfName: k.ifName}
	if err := m.Del(m.t.Context(), m.list(k.network), a); err != nil {
		m.note("  %v", err)
	}
}

func (m *model) collect(network string) {
	cached, err := m.Cached(m.list(network))
	require.NoError(m.t, err)

	var valid []cni.Attachment
	for _, c := range cached {
		if pick(m, true, false) {
			valid = append(valid, cni.Attachment{ContainerID: c.ContainerID, IfName: c.IfName})
		}
	}

	m.note("GC %s except %v, %s", network, valid, m.mood)
	if err := m.GC(m.t.Context(), m.list(network), valid); err != nil {
		m.note("  %v", err)
	}
}

// collectAll shows that the cache can still pass every result to a DEL.
func (m *model) collectAll() {
	m.note("GC of everything")
	m.mood = working
	for _, network := range []string{"net", "other"} {
		require.NoError(m.t, m.GC(m.t.Context(), m.list(network), nil))
	}
	require.Empty(m.t, m.results, "no DEL has had these results")
	require.Empty(m.t, m.keys())
}

// changeAddresses is a container that gives its interface another MAC address and IP.
func (m *model) changeAddresses(path, ifName string) {
	m.note("%s at %s changes its addresses", ifName, path)
	m.attempts++
	m.withLink(path, ifName, func(conn *nl.Conn, link netlink.Link) {
		old, err := conn.Addrs(link, netlink.FAMILY_V4)
		require.NoError(m.t, err)
		require.NoError(m.t, conn.DelAddr(link, &old[0]))
		m.setAddresses(conn, link, m.attempts.mac(), m.attempts.ip())
	})
}

func (m *model) setAddresses(conn *nl.Conn, link netlink.Link, mac net.HardwareAddr, ip string) {
	addr, err := netlink.ParseAddr(ip)
	require.NoError(m.t, err)
	require.NoError(m.t, conn.AddAddr(link, addr))
	require.NoError(m.t, conn.SetMAC(link, mac))
}

// within calls use for the namespace at path, if there is one.
func (m *model) within(path string, use func(*nl.Conn)) {
	ns, err := netns.Open(path)
	if err != nil {
		return
	}
	defer ns.Close()

	conn, err := nl.OpenIn(ns)
	require.NoError(m.t, err)
	defer conn.Close()
	use(conn)
}

// withLink calls use for an interface in the namespace at path, if both exist.
func (m *model) withLink(path, ifName string, use func(*nl.Conn, netlink.Link)) {
	m.within(path, func(conn *nl.Conn) {
		if link, err := conn.Link(ifName); err == nil {
			use(conn, link)
		}
	})
}

func (m *model) cachedFiles() map[key]string {
	all, err := m.Cached(nil)
	require.NoError(m.t, err)

	files := map[key]string{}
	for _, c := range all {
		files[key{c.Network, c.ContainerID, c.IfName}] = c.File
	}
	return files
}

func (m *model) read(file string) []byte {
	data, err := os.ReadFile(file)
	require.NoError(m.t, err)
	return data
}

// checkResults checks the third promise.
func (m *model) checkResults() {
	files := m.cachedFiles()
	for k, n := range m.results {
		require.Contains(m.t, files, k, "the result is lost")
		require.Contains(m.t, string(m.read(files[k])), n.ip(), "the result is lost")
	}
}

// Execute is a plugin that creates an interface, removes it by its name, and frees the address in prevResult.
func (m *model) Execute(_ context.Context, _ string, inv cni.Invocation) ([]byte, error) {
	request := seen{Inv: inv}.config(m.t)
	k := key{request.Text("name"), inv.ContainerID, inv.IfName}
	m.note("  %s %s at %q", inv.Command, k, inv.NetNS)
	if inv.Command == cni.CommandAdd {
		m.attempts++
		m.latest[k] = m.attempts
		delete(m.found, k)
		m.withLink(inv.NetNS, inv.IfName, func(_ *nl.Conn, link netlink.Link) { m.found[k] = link.Attrs().Alias })
	}

	lacksPath := m.mood == needsPath && inv.NetNS == ""
	switch {
	case m.mood == down, lacksPath:
		return nil, cni.Errorf(cni.CodeInternal, "%s", m.mood)
	case m.mood == later:
		return nil, cni.Errorf(cni.CodeTryAgain, "%s", m.mood)
	case inv.Command == cni.CommandAdd:
		return m.createInterface(k, inv.NetNS)
	}

	m.withLink(inv.NetNS, inv.IfName, func(conn *nl.Conn, link netlink.Link) {
		m.checkRemoval(k, link)
		require.NoError(m.t, conn.DelLink(link))
	})
	if n, ok := m.results[k]; ok && strings.Contains(string(request.Get("prevResult")), n.ip()) {
		delete(m.results, k)
	}
	return nil, nil
}

func (m *model) createInterface(k key, path string) ([]byte, error) {
	if m.mood == full {
		return nil, cni.Errorf(cni.CodeInternal, "%s", m.mood)
	}

	n := m.latest[k]
	mac := n.mac()
	if m.sameMAC {
		mac = attempt(0).mac()
	}

	if err := m.addLink(k, n, mac, path, k.ifName); err != nil { // it exists
		return nil, cni.Errorf(cni.CodeInternal, "%w", err)
	}
	if m.mood == killing {
		panic(killing)
	}

	const result = `{"interfaces":[{"name":%q,"mac":%q,"sandbox":%q}],"ips":[{"address":%q,"interface":0}]}`
	return fmt.Appendf(nil, result, k.ifName, mac, path, n.ip()), nil
}

func (m *model) addLink(owner key, n attempt, mac net.HardwareAddr, path, ifName string) (err error) {
	m.within(path, func(conn *nl.Conn) {
		err = conn.AddLink(&netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: ifName}, PeerName: "peer-" + ifName})
	})
	if err != nil {
		return err
	}

	m.owners[fmt.Sprint(n)] = owner
	m.withLink(path, ifName, func(conn *nl.Conn, link netlink.Link) {
		require.NoError(m.t, conn.SetAlias(link, fmt.Sprint(n)))
		m.setAddresses(conn, link, mac, n.ip())
	})
	return nil
}

// checkRemoval checks the first two promises, when the DEL of k is about to remove link.
func (m *model) checkRemoval(k key, link netlink.Link) {
	alias := link.Attrs().Alias
	owner := m.owners[alias]
	if owner == stranger() {
		require.NotEqual(m.t, m.found[k], alias, "the DEL of %s removes the interface that its ADD has found", k)
	}

	_, cached := m.cachedFiles()[owner]
	if cached && alias == fmt.Sprint(m.latest[owner]) {
		require.Equal(m.t, k, owner, "the DEL of %s removes the interface of %s", k, owner)
	}
}

package plugin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// A sharedPool serves several networks.
type sharedPool struct {
	t       *testing.T
	store   ipam.Store
	pool    *ipam.Pool
	handler cni.Handler
	log     *slog.Logger
}

func newSharedPool(t *testing.T, store ipam.Store) *sharedPool {
	pool, err := ipam.NewPool(store, ipam.PoolOptions{},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("fd00::/64")}})
	require.NoError(t, err)
	return &sharedPool{t: t, store: store, pool: pool, handler: New("test", pool).Handler()}
}

// restart replaces the plugin by one that remembers nothing.
func (p *sharedPool) restart() {
	p.handler = Over("test", func(*cni.Request[Config], []ipam.RangeSet) (ipam.Allocator, error) {
		return p.pool, nil
	}).Handler()
}

func (p *sharedPool) call(command cni.Command, network, id string, valid ...string) {
	var list []string
	for _, id := range valid {
		list = append(list, fmt.Sprintf(`{"containerID": %q, "ifname": "eth0"}`, id))
	}
	config := fmt.Sprintf(`{"cniVersion": "1.1.0", "name": %q, "cni.dev/valid-attachments": [%s]}`,
		network, strings.Join(list, ","))

	_, err := p.handler.Handle(p.t.Context(), cni.Invocation{
		Command: command, ContainerID: id, IfName: "eth0", NetNS: "/proc/self/ns/net", Config: []byte(config), Log: p.log,
	})
	assert.NoError(p.t, err)
}

func (p *sharedPool) add(network, id string) { p.call(cni.CommandAdd, network, id) }
func (p *sharedPool) gc(network string, valid ...string) {
	p.call(cni.CommandGC, network, "", valid...)
}

// addWithoutNetwork allocates as an earlier version did.
func (p *sharedPool) addWithoutNetwork(id string) {
	_, err := p.pool.Allocate(p.t.Context(), ipam.Owner{ContainerID: id, IfName: "eth0"}, ipam.Options{})
	require.NoError(p.t, err)
}

// holds checks that exactly these containers have leases, one of each family.
func (p *sharedPool) holds(ids ...string) {
	p.t.Helper()
	var holders []string
	require.NoError(p.t, p.store.View(p.t.Context(), func(tx ipam.ReadTx) error {
		for r, err := range tx.All() {
			require.NoError(p.t, err)
			holders = append(holders, r.Owner.ContainerID)
		}
		return nil
	}))
	assert.ElementsMatch(p.t, append(ids, ids...), holders)
}

// A wrappedStore has only the methods of the interfaces, like a wrapper for metrics.
type wrappedStore struct{ ipam.Store }

func (s wrappedStore) View(ctx context.Context, fn func(ipam.ReadTx) error) error {
	return s.Store.View(ctx, func(tx ipam.ReadTx) error { return fn(struct{ ipam.ReadTx }{tx}) })
}

func (s wrappedStore) Update(ctx context.Context, fn func(ipam.Tx) error) error {
	return s.Store.Update(ctx, func(tx ipam.Tx) error { return fn(struct{ ipam.Tx }{tx}) })
}

func inMemory(*testing.T) ipam.Store { return ipam.NewMemory(ipam.MemoryOptions{}) }

func inDirectory(t *testing.T, dataDir, name string) ipam.Store {
	testenv.Probed(t, 6, 6, "user attributes, also on tmpfs", unix.Setxattr(dataDir, "user.test", nil, 0))
	store, err := hostlocal.New(dataDir, name, hostlocal.Options{NoSync: true})
	require.NoError(t, err)
	return store
}

func stores() map[string]func(*testing.T) ipam.Store {
	return map[string]func(*testing.T) ipam.Store{
		"memory":                inMemory,
		"wrapped":               func(t *testing.T) ipam.Store { return wrappedStore{inMemory(t)} },
		"directory of the pool": func(t *testing.T) ipam.Store { return inDirectory(t, t.TempDir(), "pool") },
		"directory of blue":     func(t *testing.T) ipam.Store { return inDirectory(t, t.TempDir(), "blue") },
	}
}

func TestGCKeepsTheLeasesOfOtherNetworks(t *testing.T) {
	for name, fresh := range stores() {
		t.Run(name, func(t *testing.T) {
			p := newSharedPool(t, fresh(t))
			p.addWithoutNetwork("old")
			p.add("blue", "web")
			p.gc("blue", "web")
			p.holds("web")

			p.add("blue", "lost")
			p.add("red", "db")
			p.gc("green")
			p.holds("web", "lost", "db")

			p.gc("blue", "web")
			p.holds("web", "db")
			p.gc("red")
			p.holds("web")
		})
	}
}

func TestStoresRememberTheNetworks(t *testing.T) {
	for name, fresh := range stores() {
		t.Run(name, func(t *testing.T) {
			p := newSharedPool(t, fresh(t))
			p.addWithoutNetwork("old")
			p.add("blue", "lost")
			p.add("red", "db")

			p.restart()
			p.gc("blue")
			p.holds("old", "db")

			p.add("blue", "db") // fails later, because the interface exists
			p.call(cni.CommandDel, "blue", "db")
			p.call(cni.CommandDel, "blue", "db")
			p.call(cni.CommandDel, "blue", "old")
			p.holds("db")

			require.NoError(t, p.pool.Retain(t.Context(), "", nil))
			p.holds()
		})
	}
}

// The files are as ab251a6772 wrote them. A dot stands for the network that the directory is named after.
func TestStoredNetworksOfLeasesAreRead(t *testing.T) {
	dir := t.TempDir()
	p := newSharedPool(t, inDirectory(t, dir, "blue"))
	require.NoError(t, os.Mkdir(filepath.Join(dir, "blue"), 0o755))
	for _, lease := range []struct{ address, container, network string }{
		{"10.1.0.2", "web", "."}, {"fd00::2", "web", "."}, {"10.1.0.3", "db", "red"}, {"fd00::3", "db", "red"},
	} {
		path := filepath.Join(dir, "blue", lease.address)
		require.NoError(t, os.WriteFile(path, []byte(lease.container+"\r\neth0"), 0o600))
		require.NoError(t, unix.Setxattr(path, "user.cnikit.network", []byte(lease.network), 0))
	}

	p.gc("green")
	p.holds("web", "db")
	p.gc("blue")
	p.holds("db")
	p.gc("red")
	p.holds()
}

func TestADirectoryCanBeRenamedWithItsNetwork(t *testing.T) {
	dir := t.TempDir()
	newSharedPool(t, inDirectory(t, dir, "blue")).add("blue", "web")
	require.NoError(t, os.Rename(filepath.Join(dir, "blue"), filepath.Join(dir, "red")))

	p := newSharedPool(t, inDirectory(t, dir, "red"))
	p.call(cni.CommandDel, "red", "web")
	p.holds()
}

// A store that cannot tell its networks apart must not cost a running pod its address, nor fail the runtime's GC.
func TestGCIsSkippedWithoutRecordedNetworks(t *testing.T) {
	p := newSharedPool(t, forgetfulStore{inMemory(t)})
	var log strings.Builder
	p.log = slog.New(slog.NewTextHandler(&log, nil))
	p.add("blue", "lost")
	p.add("red", "db")

	p.gc("blue")
	p.holds("lost", "db")
	assert.Equal(t, 1, strings.Count(log.String(), "level=WARN"))

	p.call(cni.CommandDel, "red", "db")
	p.holds("lost")
}

// A forgetfulStore says that it was unable to record the network of any lease.
type forgetfulStore struct{ ipam.Store }

func (s forgetfulStore) View(ctx context.Context, fn func(ipam.ReadTx) error) error {
	return s.Store.View(ctx, func(tx ipam.ReadTx) error { return fn(forgetfulTx{tx}) })
}

type forgetfulTx struct{ ipam.ReadTx }

func (forgetfulTx) Network(netip.Addr) (string, error) { return "", errors.ErrUnsupported }

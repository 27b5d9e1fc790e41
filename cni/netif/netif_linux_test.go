package netif_test

import (
	"context"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// space is a new network namespace with handles of this package and of netlink.
type space struct {
	*netif.Namespace
	ns *rig.Host
	nl *nl.Conn
}

func newSpace(t *testing.T) space {
	h := plugintest.NewHost(t)
	return space{Namespace: plugintest.Open(t, h.Path()), ns: h, nl: h.Conn}
}

// link returns the interface from netlink.
func (s space) link(t *testing.T, name string) netlink.Link {
	t.Helper()
	link, err := s.nl.Link(name)
	require.NoError(t, err)
	return link
}

// addLink creates an unrelated interface: one end of a veth pair, whose other end has
// an x after its name and stays here.
func (s space) addLink(t *testing.T, name string) netlink.Link {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	pair := &netlink.Veth{LinkAttrs: attrs}
	pair.PeerName = name + "x"
	require.NoError(t, s.nl.AddLink(pair))
	return s.link(t, name)
}

func (s space) names(t *testing.T) []string {
	t.Helper()
	links, err := s.Links()
	require.NoError(t, err)
	var names []string
	for _, link := range links {
		names = append(names, link.Name)
	}
	return testenv.WithoutFallbackTunnels(names)
}

// plug connects a container to the bridge cni0 of the node, complete and running.
func plug(t *testing.T, node, pod space, host string, addrs ...string) netif.Link {
	t.Helper()
	_, _, err := node.EnsureBridge(netif.Bridge{Name: "cni0"})
	require.NoError(t, err)
	_, _, err = node.CreateVeth(netif.Veth{Name: host, Peer: "eth0"}, pod.Namespace)
	require.NoError(t, err)
	require.NoError(t, node.Named(host).SetPort(node.Named("cni0"), netif.PortOptions{}))
	require.NoError(t, pod.Named("eth0").AddAddresses(parse(addrs...)...))
	require.NoError(t, pod.Named("eth0").SetUp())
	require.NoError(t, node.Named(host).SetUp())
	require.NoError(t, node.Named(host).WaitRunning(t.Context()))
	require.NoError(t, pod.Named("eth0").WaitRunning(t.Context()))
	link, err := pod.Link("eth0")
	require.NoError(t, err)
	return link
}

func parse(list ...string) []netip.Prefix {
	var parsed []netip.Prefix
	for _, s := range list {
		parsed = append(parsed, netip.MustParsePrefix(s))
	}
	return parsed
}

func TestNamespace(t *testing.T) {
	t.Run("open/absent", func(t *testing.T) {
		_, err := netif.Open(t.TempDir() + "/none")
		require.ErrorContains(t, err, "none")
	})
	t.Run("current/of the thread", func(t *testing.T) {
		s := newSpace(t)
		s.addLink(t, "mark")
		require.NoError(t, s.ns.Do(func() error {
			here, err := netif.Current()
			require.NoError(t, err)
			defer here.Close()
			_, err = here.Link("mark")
			return err
		}))
	})
	t.Run("link/absent", func(t *testing.T) {
		s := newSpace(t)
		_, err := s.Link("none")
		require.ErrorIs(t, err, netif.ErrNotFound)
		require.ErrorContains(t, err, "none")
		_, err = s.LinkByIndex(4711)
		require.ErrorIs(t, err, netif.ErrNotFound)
		require.NoError(t, s.Named("none").Delete())
		require.ErrorIs(t, s.Named("none").SetAlias("mark"), netif.ErrNotFound)
	})
	t.Run("link/alias", func(t *testing.T) {
		s := newSpace(t)
		s.addLink(t, "veth1")
		require.NoError(t, s.Named("veth1").SetAlias("mark"))
		link, err := s.Link("veth1")
		require.NoError(t, err)
		require.Equal(t, "mark", link.Alias)
	})
}

func TestLock(t *testing.T) {
	s := newSpace(t)
	other, err := netif.Open(s.ns.Path())
	require.NoError(t, err)
	defer other.Close()

	unlock, err := s.Lock(t.Context())
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	_, err = other.Lock(ctx)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	_, err = s.Lock(ctx)
	require.ErrorIs(t, err, context.DeadlineExceeded, "the lock is not re-entrant")

	unlock()
	again, err := other.Lock(t.Context())
	require.NoError(t, err)
	again()

	t.Run("one per namespace", func(t *testing.T) {
		third := newSpace(t)
		first, err := s.Lock(t.Context())
		require.NoError(t, err)
		defer first()
		second, err := third.Lock(t.Context())
		require.NoError(t, err)
		second()
	})
}

package ifconfig_test

import (
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// space is a new network namespace.
type space struct {
	*netif.Namespace
	ns   *rig.Host
	path string
	nl   *nl.Conn
}

func newSpace(t *testing.T) space {
	h := plugintest.NewHost(t)
	return space{Namespace: plugintest.Open(t, h.Path()), ns: h, nl: h.Conn, path: h.Path()}
}

func (s space) rename(t *testing.T, from, to string) {
	t.Helper()
	link, err := s.nl.Link(from)
	require.NoError(t, err)
	require.NoError(t, s.nl.SetName(link, to))
}

// routeFrom adds a route whose packets have the source address.
func (s space) routeFrom(t *testing.T, name string, dst netip.Prefix, source string) {
	t.Helper()
	link, err := s.Link(name)
	require.NoError(t, err)
	require.NoError(t, s.Named(name).WaitAnswering(t.Context(), netip.MustParseAddr(source)))
	to, err := netlink.ParseIPNet(dst.String())
	require.NoError(t, err)
	require.NoError(t, s.nl.AddRoute(&netlink.Route{LinkIndex: link.Index, Dst: to, Src: net.ParseIP(source)}))
}

// attach plays an earlier plugin, and returns the DEL of the attachment.
func attach(t *testing.T, node, pod space, v netif.Veth) *request {
	t.Helper()
	end, inside, err := node.CreateVeth(v, pod.Namespace)
	require.NoError(t, err)
	r := &request{Command: cni.CommandDel, Network: "net", ContainerID: v.Name, IfName: v.Peer,
		NetNS: cni.NetNS{Path: pod.path}, PrevResult: &cni.Result{}}
	ifconfig.Record(r.PrevResult, pod.path, inside, end)
	return r
}

func TestHostEnd(t *testing.T) {
	node, pod, other := newSpace(t), newSpace(t), newSpace(t)
	first := attach(t, node, pod, netif.Veth{Name: "first", Peer: "eth0"})
	second := attach(t, node, pod, netif.Veth{Name: "second", Peer: "net1"})
	attach(t, node, other, netif.Veth{Name: "other", Peer: "eth0"})
	attach(t, node, other, netif.Veth{Name: "marked", Peer: "net2", Alias: "p:net:marked:net2"})
	attach(t, other, pod, netif.Veth{Name: "far", Peer: "net3"})
	both := cni.MergeResults(first.PrevResult, second.PrevResult)
	find := func(r request, change func(*request)) (string, error) {
		change(&r)
		end, err := ifconfig.HostEnd(&r, node.Namespace)
		return end.Name(), err
	}
	for name, c := range map[string]struct {
		of     *request
		change func(*request)
		want   string
		err    error
	}{
		"ADD":           {first, func(r *request) { r.Command, r.PrevResult = cni.CommandAdd, nil }, "first", nil},
		"DEL":           {first, func(*request) {}, "first", nil},
		"no result":     {second, func(r *request) { r.PrevResult = nil }, "second", nil},
		"gone":          {first, func(r *request) { r.NetNS = cni.NetNS{Gone: true} }, "first", nil},
		"gone, 1 of 2":  {first, func(r *request) { r.NetNS.Gone, r.PrevResult = true, both }, "first", nil},
		"gone, 2 of 2":  {second, func(r *request) { r.NetNS.Gone, r.PrevResult = true, both }, "second", nil},
		"recycled path": {first, func(r *request) { r.NetNS.Path = other.path }, "first", nil},
		"nothing known": {first, func(r *request) { r.NetNS.Gone, r.PrevResult = true, nil }, "", netif.ErrNotFound},
		"recycled path, by the mark": {first, func(r *request) {
			r.NetNS.Path, r.IfName, r.PrevResult = other.path, "net2", nil
		}, "", netif.ErrNotFound},
		"recycled name": {first, func(r *request) {
			r.NetNS.Gone, r.PrevResult = true, r.PrevResult.Clone()
			r.PrevResult.Interfaces[0].Name = "other"
		}, "", netif.ErrNotFound},
		"a number in mac, as from AWS": {first, func(r *request) {
			r.PrevResult = r.PrevResult.Clone()
			r.PrevResult.Interfaces[0].MAC, r.PrevResult.Interfaces[1].MAC = "", "254"
		}, "first", nil},
		"not a pair":      {first, func(r *request) { r.Command, r.IfName = cni.CommandAdd, "lo" }, "", netif.ErrWrongKind},
		"not to the node": {first, func(r *request) { r.Command, r.IfName = cni.CommandAdd, "net3" }, "", netif.ErrWrongKind},
	} {
		got, err := find(*c.of, c.change)
		require.ErrorIs(t, err, c.err, name)
		require.Equal(t, c.want, got, name)
	}

	node.rename(t, "first", "renamed0")
	pod.rename(t, "eth0", "renamed1")
	got, err := find(*first, func(*request) {})
	require.NoError(t, err)
	require.Equal(t, "renamed0", got)
}

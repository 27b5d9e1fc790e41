package ifconfig_test

import (
	"errors"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// lender is a node with the interface card0. The conformance test of examples/host-device covers the usual cases.
type lender struct {
	space
	t   *testing.T
	was netif.Link
}

func newLender(t *testing.T) lender {
	t.Helper()
	node := lender{space: newSpace(t), t: t}
	_, _, err := node.CreateVeth(netif.Veth{Name: "card0", Alias: "rack 7: port 1", Peer: "cable"}, node.Namespace)
	require.NoError(t, errors.Join(err, node.Named("card0").SetUp()))
	node.was, err = node.Link("card0")
	require.NoError(t, err)
	return node
}

func (n lender) borrow(id string, pod space) (*request, error) {
	r := &request{Command: cni.CommandAdd, Network: "net", ContainerID: id, IfName: "eth0",
		NetNS: cni.NetNS{Path: pod.path}}
	return r, n.Do(func() error {
		return ifconfig.BorrowLink(n.t.Context(), r, "mine", func(l netif.Link) bool { return l.Name == "card0" })
	})
}

func (n lender) giveBack(r request, command cni.Command) {
	n.t.Helper()
	r.Command = command
	require.NoError(n.t, n.Do(func() error { return ifconfig.ReturnLinks(n.t.Context(), &r, "mine") }))
}

func (n lender) restored() bool {
	has, _ := n.Link("card0")
	return has.Alias == n.was.Alias && has.MAC.String() == n.was.MAC.String() && has.MTU == n.was.MTU && has.Up
}

func TestBorrowedLinkIsRestored(t *testing.T) {
	node, pod := newLender(t), newSpace(t)
	// lend lets the container change the interface. With died, it then plays the kernel, which returns hardware.
	lend := func(id string, died bool) request {
		r, err := node.borrow(id, pod)
		require.NoError(t, err)
		i, err := pod.Interface("eth0")
		require.NoError(t, errors.Join(err, i.SetMTU(1300), i.SetMAC(net.HardwareAddr{2, 0, 0, 0, 0, 9}), i.SetName("x0")))
		r.NetNS.Gone = died
		if died {
			_, err = i.MoveTo(node.Namespace, "dev7")
			require.NoError(t, err)
		}
		return *r
	}

	r := lend("a", false)
	_, err := node.borrow("b", newSpace(t))
	require.ErrorIs(t, err, netif.ErrNotFound)
	earlier := r
	earlier.ContainerID = "earlier"
	node.giveBack(earlier, cni.CommandDel)
	require.False(t, node.restored(), "the path leads to another container")
	node.giveBack(r, cni.CommandDel)
	require.True(t, node.restored())

	node.giveBack(lend("a", true), cni.CommandDel)
	require.True(t, node.restored(), "by a DEL after the end of the namespace")

	lend("a", true)
	node.giveBack(request{Network: "other"}, cni.CommandGC)
	require.False(t, node.restored())
	node.giveBack(request{Network: "net"}, cni.CommandGC)
	require.True(t, node.restored(), "by GC")

	late := lend("a", true)
	r = lend("b", false)
	node.giveBack(late, cni.CommandDel)
	require.False(t, node.restored(), "the next container has it")

	require.NoError(t, node.Named("cable").SetName("card0"))
	node.giveBack(r, cni.CommandDel)
	_, err = pod.Link("x0")
	require.ErrorIs(t, err, netif.ErrNotFound, "it leaves the container although its name is in use")
	_, err = node.borrow("c", pod)
	require.ErrorContains(t, err, "select one interface")
	require.NoError(t, node.Named("card0").SetName("cable"))
	node.giveBack(request{Network: "net"}, cni.CommandGC)
	require.True(t, node.restored())

	_, err = node.borrow(strings.Repeat("c", 230), pod)
	require.ErrorContains(t, err, "bytes too long")
	require.True(t, node.restored())
}

func TestOneOfTwoContainersGetsTheLink(t *testing.T) {
	node, pods := newLender(t), map[string]space{"a": newSpace(t), "b": newSpace(t)}
	winners := make(chan *request)
	for id, pod := range pods {
		go func() {
			r, err := node.borrow(id, pod)
			if err != nil {
				r = nil
			}
			winners <- r
		}()
	}
	winner, loser := <-winners, <-winners
	if winner == nil {
		winner, loser = loser, winner
	}
	require.Nil(t, loser)
	require.NotNil(t, winner)
	node.giveBack(*winner, cni.CommandDel)
	require.True(t, node.restored())
}

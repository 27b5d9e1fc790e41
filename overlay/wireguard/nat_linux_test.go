package wireguard_test

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// A router masquerades a private network. All routers have the same one.
type router struct {
	*cluster
	public string
	inside *cnitest.Underlay
	table  *nft.Conn
	hosts  int
}

func (c *cluster) router(public string) *router {
	s, r := rig.NewHost(c.t), &router{cluster: c, public: public, hosts: 1}
	r.inside, _ = rig.NewUnderlay(c.t, 1500)
	s.Sysctl("net/ipv4/ip_forward", "1")
	require.NoError(c.t, c.underlay.Join(c.t.Context(), s.Namespace, "wan", netip.MustParsePrefix(public+"/24")))
	require.NoError(c.t, r.inside.Join(c.t.Context(), s.Namespace, "lan", netip.MustParsePrefix("192.168.0.1/24")))
	var err error
	r.table, err = nft.Open(s.Conn.NS(), unix.NFPROTO_IPV4, "router")
	require.NoError(c.t, err)
	c.t.Cleanup(r.table.Close)
	chain := func(hook nft.Hook, rule ...nft.Expr) nft.Chain {
		return nft.Chain{Hook: hook, Rules: []nft.Rule{nft.NewRule("", rule...)}}
	}
	wan, udp := nft.LinkName("wan"), nft.Is(nft.Protocol, unix.IPPROTO_UDP)
	require.NoError(c.t, r.table.Update(nft.Table{}, nft.Table{
		Active: true,
		Sets:   map[string]nft.Set{"ports": {Type: nft.SetType{}.Of(nft.Port).To(nft.Dest4, nft.Port)}},
		Chains: map[string]nft.Chain{
			"in": chain(nft.NAT(nft.Prerouting, -100), nft.Is(nft.InLink, wan...), udp,
				nft.DNAT(unix.NFPROTO_IPV4, "ports", nft.Port)),
			"out": chain(nft.NAT(nft.Postrouting, 100), nft.Is(nft.OutLink, wan...), nft.Masquerade()),
		},
	}))
	return r
}

// add returns a node that is known by the router's address.
func (r *router) add() *node {
	r.hosts++
	n := r.addAt(r.inside, fmt.Sprintf("192.168.0.%d/24", r.hosts))
	n.Gateways("192.168.0.1")
	n.record.Addresses, n.record.Private = []string{r.public}, n.record.Addresses
	return n
}

func (r *router) forward(n *node, port int) {
	n.config.Port = port
	key, b := binary.BigEndian.AppendUint16(nil, uint16(port)), r.table.Batch()
	b.AddElements("ports", nft.Element{Key: key, Data: slices.Concat(n.has[0].AsSlice(), key, []byte{0, 0})})
	require.NoError(r.t, b.Commit())
}

// endpoints returns the endpoints in use, by node.
func (n *node) endpoints() map[string]string {
	status, err := n.backend.Status()
	require.NoError(n.T, err)
	found := map[string]string{}
	for _, p := range status.Peers {
		found[p.Node] = p.Endpoint.String()
	}
	return found
}

// mustRest restarts the agent, which then must not write.
func (c *cluster) mustRest(n *node) {
	before := n.endpoints()
	assert.True(c.t, n.plan().Empty(), n.plan())
	n.stop()
	c.start(n)
	assert.True(c.t, n.plan().Empty(), n.plan())
	assert.Zero(c.t, n.agent.Engine.Status().Round.Applied)
	assert.Equal(c.t, before, n.endpoints())
}

func TestNATWithForwardedPorts(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	r := c.router("192.0.2.100")
	outside, first, second := c.add(), r.add(), r.add()
	r.forward(first, 51821)
	r.forward(second, 51822)
	c.start(outside, first, second)
	outside.reaches(first)
	outside.reaches(second)
	first.reaches(second)
	assert.Equal(t, map[string]string{"node2": "192.0.2.100:51821", "node3": "192.0.2.100:51822"}, outside.endpoints())
	assert.Equal(t, map[string]string{"node1": "192.0.2.1:51820", "node3": "192.168.0.3:51822"}, first.endpoints())
	assert.Empty(t, outside.agent.Problems())
	for _, p := range first.device().Peers {
		assert.Equal(t, p.Endpoint.Port == 51820, p.PersistentKeepaliveInterval == 25*time.Second, "only through the NAT")
	}
	c.mustRest(outside)
}

func TestNATWithoutForwardedPorts(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	r := c.router("192.0.2.100")
	outside, dialer, distant, claimant := c.add(), r.add(), c.router("192.0.2.101").add(), r.add()
	dialer.record.Addresses, distant.record.Addresses = nil, nil
	outside.filtered = true // which must admit senders that are not in the topology
	c.start(outside)
	for _, n := range []*node{dialer, distant, claimant} { // the last one finds its port taken on the router
		keys, err := wireguard.MakeKey(n.config.KeyFile)
		require.NoError(t, err)
		n.record.Data = map[string]string{wireguard.PublicKeyData: keys.Current}
		c.deliver()
		c.start(n)
		outside.reaches(n) // which has not sent a packet of its pod
		n.reaches(outside)
	}
	endpoints := outside.endpoints()
	assert.Contains(t, endpoints["node4"], "192.0.2.100:")
	assert.NotEqual(t, "192.0.2.100:51820", endpoints["node4"])
	assert.Empty(t, outside.agent.Problems())
	c.mustRest(outside)

	problems := dialer.agent.Problems()
	require.Len(t, problems, 1)
	assert.Equal(t, `node "node3": does not have a public address, and neither does this node; `+
		"give one of them a public address, or both the same site", problems[0].Message)

	_, err := wireguard.Rotate(dialer.config.KeyFile)
	require.NoError(t, err)
	c.publish(dialer)
	outside.reaches(dialer)
}

package flowtable

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

const service = "10.96.0.1:7001"

// proxy stands in for kube-proxy, and translates the Service to a pod.
func (n *node) proxy(t *testing.T, endpoint *rig.Host) {
	table := n.probe.Beside(unix.NFPROTO_INET, "proxy")
	rig.Must(t, table.Update(nft.Table{}, nft.Table{
		Active: true, Sets: map[string]nft.Set{"services": {Type: nft.SetType{}.Of(nft.Dest4).To(nft.Dest4, nft.Port)}},
		Chains: map[string]nft.Chain{"services": {Hook: nft.NAT(nft.Prerouting, -100), Rules: []nft.Rule{
			nft.NewRule("", nft.Is(nft.Family, unix.NFPROTO_IPV4), nft.DNAT(unix.NFPROTO_IPV4, "services", nft.Dest4)),
		}}},
	}))
	b := table.Batch()
	b.AddElements("services", nft.Element{
		Key: []byte{10, 96, 0, 1}, Data: append(endpoint.Addrs[0].AsSlice(), 7001>>8, 7001&0xff, 0, 0),
	})
	rig.Must(t, b.Commit())
}

func (s cluster) testNAT(t *testing.T) {
	s.a.proxy(t, s.server)
	var listener net.Listener
	s.server.In(func() (err error) {
		listener, err = net.Listen("tcp4", ":7001")
		return err
	})
	defer listener.Close()
	c := &connection{}
	s.client.In(func() (err error) {
		c.client, err = net.DialTimeout("tcp", service, rig.Patience)
		return err
	})
	defer c.client.Close()
	var err error
	c.server, err = listener.Accept()
	rig.Must(t, err)
	defer c.server.Close()
	c.awaitOffload(t, s.b) // which does not translate it
	c.requireOrdinary(t, s.a)
}

// enforce runs an enforcer that knows the server, until the test ends.
func (s cluster) enforce(t *testing.T) (policy.Sink, *reconcile.Engine) {
	enforcer, err := policy.New(policy.Config{Node: "2", NetNS: s.b.NS.Path()})
	rig.Must(t, err)
	engine, err := reconcile.New(reconcile.Options{Targets: enforcer.Targets()})
	rig.Must(t, err)
	rig.Background(t, engine.Run)
	sink := enforcer.Sink()
	sink.Namespaces.Replace(nil)
	sink.Pods.Replace([]policy.Pod{{Namespace: "n", Name: "server", Node: "2", Addresses: s.server.Addrs}})
	return sink, engine
}

func (s cluster) testIsolatedPods(t *testing.T) {
	sink, _ := s.enforce(t)
	allowAll := &policy.Isolation{Allow: []policy.Rule{{}}}
	for family, p := range []policy.Policy{{Namespace: "n", Ingress: allowAll}, {Namespace: "n", Egress: allowAll}} {
		sink.Policies.Replace([]policy.Policy{p})
		s.b.awaitPods(t, Status{Pods: 1, Omitted: 1})
		require.Equal(t, codes.FlowtableOmitsPods, s.b.Status().Findings()[0].Code)
		dial(t, "tcp", s.client, s.server, s.server.Addrs[family]).requireOrdinary(t, s.b)
		dial(t, "tcp", s.server, s.sibling, s.sibling.Addrs[family]).requireOrdinary(t, s.b)
		sink.Policies.Replace(nil)
		s.b.awaitPods(t, Status{Pods: 2})
	}
}

func (s cluster) testPauses(t *testing.T) {
	n := s.a
	own, foreign := n.probe.Beside(unix.NFPROTO_INET, n.config.table()), n.probe.Beside(unix.NFPROTO_INET, "host")
	c := s.offloaded(t, "tcp", 0)
	requirePause := func(cause string, wantTimeouts ...string) {
		t.Helper()
		rig.Await(t, "the keeper pauses", func() bool { return n.Status().Paused != "" })
		rig.Settle(t, n.engine)
		require.Contains(t, n.Status().Paused, cause)
		require.Equal(t, codes.FlowtablePaused, n.Status().Findings()[0].Code)
		c.requireOrdinary(t, n)
		for i, key := range timeoutSysctls() {
			value, err := n.Conn.Sysctl(key)
			rig.Must(t, err)
			require.Equal(t, wantTimeouts[i], value, key)
		}
	}

	tunnel := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: "second", TxQLen: -1}}
	rig.Must(t, n.Conn.AddLink(tunnel), n.Conn.SetAlias(tunnel, "cnikit wireguard cnikit"), n.Conn.SetUp(tunnel))
	requirePause("second", "30", "30")
	rig.Must(t, n.Conn.DelLink(tunnel))
	c.awaitOffload(t, n)

	// A firewall reload also removes our table.
	rig.Must(t, foreign.UpdateWithFlowtable(nft.Table{Active: true}, nft.Flowtable{Name: "f"}), own.Remove())
	requirePause("inet host", "30", "30")
	rig.Must(t, foreign.Remove())
	c.awaitOffload(t, n)

	n.Sysctl(timeoutSysctls()[0], "120")
	requirePause("120", "120", "30")
	n.Sysctl(timeoutSysctls()[0], "30")
	c.awaitOffload(t, n)
}

package policy

import (
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A stream is a TCP connection on which each end can send first.
type stream struct {
	name string
	ends [2]net.Conn
}

// streams opens a connection in each family.
func (r *testNode) streams(from []netip.Addr, fromPort uint16, to []netip.Addr, port uint16) (all []stream) {
	r.Helper()
	for i := range to {
		source, dest := netip.AddrPortFrom(from[i], fromPort), netip.AddrPortFrom(to[i], port)
		s := stream{name: fmt.Sprint(source, " > ", dest)}

		var listener net.Listener
		r.must(r.at[to[i]].Do(func() (err error) {
			listener, err = net.ListenTCP("tcp", net.TCPAddrFromAddrPort(dest))
			return err
		}))
		r.must(r.at[from[i]].Do(func() (err error) {
			dialer := net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(source), Timeout: patience, KeepAlive: -1}
			s.ends[client], err = dialer.Dial("tcp", dest.String())
			return err
		}))

		var err error
		s.ends[server], err = listener.Accept()
		r.must(err, listener.Close())
		r.Cleanup(func() { _, _ = s.ends[client].Close(), s.ends[server].Close() })
		all = append(all, s)
	}
	return all
}

// passes reports whether a byte of one end arrives.
func (s stream) passes(from int, within time.Duration) bool {
	_, _ = s.ends[from].Write([]byte{1})
	_ = s.ends[1-from].SetReadDeadline(time.Now().Add(within))
	_, err := s.ends[1-from].Read(make([]byte, 100))
	return err == nil
}

// requireStreams requires an outcome for the data of both ends.
func (r *testNode) requireStreams(streams []stream, first int, open bool) {
	r.Helper()
	for _, s := range streams {
		require.Equal(r, open, s.passes(first, waitFor(open)), "%s, from the first end", s.name)
		require.Equal(r, open, s.passes(1-first, waitFor(open)), "%s, from the second end", s.name)
	}
}

func (r *testNode) awaitStall(streams []stream) {
	r.Helper()
	for _, s := range streams {
		require.Eventually(r, func() bool { return !s.passes(client, time.Second) }, patience, silence, s.name)
	}
}

// flush stops the enforcer and removes all rules, which turns conntrack off.
func (r *testNode) flush() {
	r.stop()
	r.must(nft.Flush(r.node.NS))
}

const ephemeralPort = 40000

// isolating returns the pods of shop, with one of them isolated.
func isolating(name string, in, out *Isolation) Cluster {
	return Cluster{Pods: shop().Pods, Policies: []Policy{{"x", name, app(name), in, out}}}
}

func TestAConnectionFromDuringAFlushFollowsTheRules(t *testing.T) {
	onlyPort := &Isolation{[]Rule{{Ports: tcp(300)}}}
	for name, test := range map[string]struct {
		option         func(*Config)
		client, server []netip.Addr
		cluster        Cluster
	}{
		"ingress":        {func(*Config) {}, addressesOf(other), addressesOf(db), isolating("db", onlyPort, nil)},
		"routed ingress": {routed, addressesOf(outside), addressesOf(db), isolating("db", onlyPort, nil)},
		"egress":         {routed, addressesOf(db), addressesOf(outside), isolating("db", nil, onlyPort)},
		"own node":       {ownNode, addressesOf(db), gatewaysOf(db), isolating("db", nil, onlyPort)},
	} {
		t.Run(name, func(t *testing.T) {
			r := newTestNode(t, test.option).wire()
			r.flush()
			allowed := r.streams(test.client, ephemeralPort, test.server, 300)
			denied := r.streams(test.client, ephemeralPort+1, test.server, 6379)
			deniedNFS := r.streams(test.client, 700, test.server, 2049)

			r.start()
			r.enforce(test.cluster)
			r.stop() // the rules decide alone
			r.requireStreams(allowed, server, true)
			r.requireStreams(denied, server, false)
			r.requireStreams(deniedNFS, server, false)
		})
	}
}

// The client accepts no connections, and the server may open none, so each would stall if it were taken for the other.
func TestAnAllowedClientKeepsItsConnectionWhateverItsPort(t *testing.T) {
	r := newTestNode(t).wire()
	r.flush()
	var streams []stream
	for from, to := range map[uint16]uint16{
		700: 2049, 701: ephemeralPort, 1023: 111, 20: 2020, 2000: 6379, 30000: 80, ephemeralPort: ephemeralPort + 1,
	} {
		streams = append(streams, r.streams(addressesOf(other), from, addressesOf(db), to)...)
	}

	c := isolating("other", &Isolation{}, nil)
	c.Policies = append(c.Policies, isolating("db", nil, &Isolation{}).Policies...)
	r.start()
	r.enforce(c)
	r.requireStreams(streams, client, true)

	r.must(r.kernel.reverseDenied(r.Rules()))
	r.requireStreams(streams, client, true)
}

// Another program's rules are back first, so conntrack has taken the server for the client before ours can see it.
func TestAConnectionThatWasPickedUpEarlierFollowsTheRules(t *testing.T) {
	r := newTestNode(t).wire()
	r.flush()
	allowed := r.streams(addressesOf(web), ephemeralPort, addressesOf(db), dbPort)
	denied := r.streams(addressesOf(other), ephemeralPort, addressesOf(db), dbPort)

	r.run("nft", "table inet proxy { chain tracked { ct state new counter; }; }")
	r.requireStreams(allowed, server, true)
	r.requireStreams(denied, server, true)
	withHandshake := r.streams(addressesOf(db), 20, addressesOf(other), ephemeralPort+1) // as in active FTP

	r.start()
	r.enforce(ingressShop())
	r.awaitStall(denied)
	r.requireStreams(denied, server, false)
	r.requireStreams(allowed, server, true)
	r.requireStreams(withHandshake, client, true)

	r.enforce(openShop())
	r.requireStreams(denied, client, true)
}

// The server may connect to the client, so its packet needs the verdict of the client's policy.
func TestAPickedUpConnectionBetweenTwoIsolatedPodsFollowsTheRules(t *testing.T) {
	t.Parallel()
	r := newTestNode(t).wire()
	r.flush()
	denied := r.streams(addressesOf(other), ephemeralPort, addressesOf(db), dbPort)

	c := ingressShop()
	c.Policies = append(c.Policies, isolating("other", &Isolation{[]Rule{{}}}, nil).Policies...)
	r.start()
	r.enforce(c)
	require.False(t, r.kernel.hasUndecided())

	for _, s := range denied {
		require.True(t, s.passes(server, patience), s.name)
	}
	require.True(t, r.kernel.hasUndecided())
	r.awaitStall(denied)
}

// A packet without SYN from the port of a server must not get a pod more than its own policy allows.
func TestAPacketThatLooksLikeAReplyIsStillJudgedAsARequest(t *testing.T) {
	r := newTestNode(t).wire()
	r.flush()
	denied := r.streams(addressesOf(other), 80, addressesOf(db), ephemeralPort)

	r.start()
	r.enforce(ingressShop())
	for _, s := range denied {
		require.False(t, s.passes(client, silence), s.name)
	}
}

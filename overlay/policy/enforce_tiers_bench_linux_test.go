package policy

import (
	"net/netip"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

func dbPorts() []Port {
	return []Port{{Protocol: UDP, Number: dbPort}, {Protocol: TCP, Number: dbPort}}
}

// isolatedHosts returns a cluster in which the policy of their namespace isolates the hosts in both directions.
func isolatedHosts(cluster []ClusterPolicy) Cluster {
	c := large(5000)
	anyPod := &Isolation{[]Rule{{[]Peer{{Namespaces: &Selector{}}}, dbPorts()}}}
	c.Pods, c.ClusterPolicies = append(c.Pods, shop().Pods...), cluster
	c.Policies = append(c.Policies, Policy{Namespace: "x", Ingress: anyPod, Egress: anyPod})
	return c
}

// BenchmarkTiers measures two pods on a bridge, without and with 100 cluster policies that all select both pods.
// None of the rules matches, or only the last one. A new connection is a handshake of TCP with its reset.
func BenchmarkTiers(b *testing.B) {
	lastAccepts := hundred()
	both := podsOf(Selector{{"app", In, []string{"web", "db"}}})
	last := []ClusterRule{{Action: Accept, Peers: both, Ports: dbPorts()}}
	lastAccepts[99].Ingress, lastAccepts[99].Egress = last, last
	alone := isolatedHosts(hundred())
	alone.Policies = alone.Policies[:len(alone.Policies)-1]
	nodes := []struct {
		name string
		Cluster
	}{
		{"without", isolatedHosts(nil)}, {"none", isolatedHosts(hundred())}, {"last", isolatedHosts(lastAccepts)},
		{"alone", alone},
	}
	var first, later []variant
	for _, n := range nodes {
		r := newTestNode(b, withTiers).wire()
		r.enforce(n.Cluster)
		first, later = append(first, variant{n.name, r.connector()}), append(later, variant{n.name, r.sender(true)})
	}
	b.Run("new", func(b *testing.B) { compare(b, burst, first...) })
	b.Run("established", func(b *testing.B) { compare(b, burst, later...) })
}

// connector returns a function that opens and resets a burst of connections, each from another port.
func (r *testNode) connector() func(int) {
	from, to := addressesOf(web)[0], addressesOf(db)[0]
	listener, client := r.socket(r.at[to], TCP, to, dbPort), r.socket(r.at[from], TCP, netip.IPv6Unspecified(), 0)
	r.Cleanup(func() { _, _ = unix.Close(listener), unix.Close(client) })
	r.must(unix.Listen(listener, burst))
	return func(int) {
		for range burst {
			err, server := unix.Connect(client, sockaddr(to, dbPort)), -1
			if err == nil {
				server, _, err = unix.Accept(listener)
			}
			if err == nil {
				err = disconnect(client)
			}
			_ = unix.Close(server)
			if err != nil {
				r.Fatal(err)
			}
		}
	}
}

// disconnect resets a connection, so that its socket can open another: a new socket would need a change of namespace.
func disconnect(fd int) error {
	var unspecified unix.RawSockaddr
	if _, _, errno := unix.Syscall(unix.SYS_CONNECT, uintptr(fd), uintptr(unsafe.Pointer(&unspecified)), 16); errno != 0 {
		return errno
	}
	return nil
}

// BenchmarkTierChange is like BenchmarkEvent, with 100 cluster policies for all pods.
func BenchmarkTierChange(b *testing.B) {
	r, c := newTestNode(b, withTiers), isolatedHosts(hundred())
	r.enforce(c)
	sink := r.Sink()
	compare(b, 1,
		variant{"remote", toggle(r, sink.Pods, c.Pods[1])},
		variant{"local", toggle(r, sink.Pods, c.Pods[0])},
		variant{"policy", toggle(r, sink.ClusterPolicies, c.ClusterPolicies[50])})
}

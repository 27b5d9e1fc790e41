package policy

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
)

func cpuTime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &now)
	return time.Duration(now.Nano())
}

type variant struct {
	name string
	run  func(round int)
}

// compare runs the variants in turn. It reports the median time of each, its ratio to the first, and the mean CPU
// time of the process, for one of the operations in a run.
func compare(b *testing.B, operations float64, all ...variant) {
	times, cpu := make([][]time.Duration, len(all)), make([]time.Duration, len(all))
	for round := 0; b.Loop(); round++ {
		for i, c := range all {
			used, began := cpuTime(), time.Now()
			c.run(round)
			times[i] = append(times[i], time.Since(began))
			cpu[i] += cpuTime() - used
		}
	}
	b.ReportMetric(0, "ns/op")
	for i, c := range all {
		slices.Sort(times[i])
		median := float64(times[i][b.N/2])
		b.ReportMetric(median/operations/1e3, c.name+"-µs")
		b.ReportMetric(median/float64(times[0][b.N/2]), c.name+"-ratio")
		b.ReportMetric(float64(cpu[i])/float64(b.N)/operations/1e3, c.name+"-cpu-µs")
	}
}

// BenchmarkEvent measures from the sink to the kernel. The limit is a bare transaction with one element.
func BenchmarkEvent(b *testing.B) {
	r, c := newTestNode(b), large(5000)
	r.enforce(c)
	var bare *nft.Conn
	r.must(rig.NewHost(b).Do(func() (err error) {
		bare, err = nft.Open(nil, familyINet, "bare")
		return err
	}))
	defer bare.Close()
	r.must(bare.Update(nft.Table{}, nft.Table{Sets: map[string]nft.Set{"set": {Type: nft.SetType{}.Of(nft.Dest4)}}}))
	element, sink := nft.Element{Key: []byte{10, 0, 0, 1}}, r.Sink()
	compare(b, 1,
		variant{"limit", func(round int) {
			batch := bare.Batch()
			[]func(string, ...nft.Element){batch.CreateElements, batch.DeleteElements}[round%2]("set", element)
			r.must(batch.Commit())
		}},
		variant{"status", func(int) { sink.Pods.Set(c.Pods[2]) }},
		variant{"remote", toggle(r, sink.Pods, c.Pods[1])},
		variant{"local", toggle(r, sink.Pods, c.Pods[0])},
		variant{"policy", toggle(r, sink.Policies, c.Policies[50])})
}

// BenchmarkTrackedFlows measures the attachment of an isolated pod to the address of another, on a node with
// 50,000 connections.
func BenchmarkTrackedFlows(b *testing.B) {
	r, c := newTestNode(b).wire(), shop()
	r.enforce(c)
	r.node.Sysctl("net/netfilter/nf_conntrack_udp_timeout", "600")
	p := r.dial(connection{UDP, addressesOf(web)[0], netip.AddrPortFrom(addressesOf(outside)[0], 1)})
	defer unix.Close(p.fd)
	for port := range uint16(50000) {
		r.must(unix.Sendto(p.fd, nil, 0, sockaddr(p.to.Addr(), port+1)))
	}
	compare(b, 1, variant{"local", func(round int) {
		r.Attach(Attachment{ID: "sandbox", Namespace: "x", Name: fmt.Sprint(round), Addresses: addressesOf(db)})
		r.settle()
	}})
}

func toggle[T any](r *testNode, sink Objects[T], object T) func(int) {
	return func(round int) {
		[]func(...T){sink.Delete, sink.Set}[round%2](object)
		r.settle()
	}
}

// BenchmarkStart measures the first compilation, and the memory of objects and rules.
func BenchmarkStart(b *testing.B) {
	heap := func() float64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return float64(stats.HeapAlloc)
	}
	before, c := heap(), large(5000)
	var e *Enforcer
	compare(b, 1, variant{"compile", func(int) { e = enforcerOf(b, c) }})
	c = Cluster{}
	b.ReportMetric((heap()-before)/5000, "B/pod")
	runtime.KeepAlive(e)
}

const burst = 10

// BenchmarkPacket sends datagrams between two pods on a bridge. A flow without replies stays new, so that each packet
// needs a verdict. All nodes track connections.
func BenchmarkPacket(b *testing.B) {
	for _, state := range []string{"new", "established"} {
		b.Run(state, func(b *testing.B) {
			node := func(name string, prepare func(*testNode)) variant {
				r := newTestNode(b).wire()
				r.run("nft", "add table ip other; add chain ip other in { type filter hook input priority 0; }; "+
					"add rule ip other in ct state invalid drop")
				prepare(r)
				return variant{name, r.sender(state == "established")}
			}
			all := []variant{
				node("none", func(*testNode) {}), node("queue", (*testNode).queue),
				node("open", func(r *testNode) { r.enforce(Cluster{}) }),
			}
			for _, pods := range []int{100, 5000, 50000} {
				c, anyPod := large(pods),
					&Isolation{[]Rule{{[]Peer{{Namespaces: &Selector{}}}, []Port{{Protocol: UDP, Number: dbPort}}}}}
				c.Pods, c.Policies = append(c.Pods, shop().Pods...),
					append(c.Policies, Policy{Namespace: "x", Ingress: anyPod, Egress: anyPod})
				all = append(all, node(fmt.Sprint("pods", pods), func(r *testNode) { r.enforce(c) }))
			}
			compare(b, burst, all...)
		})
	}
}

// sender returns a function that sends a burst of datagrams, each after the arrival of the previous one.
func (r *testNode) sender(reply bool) func(int) {
	ends := []netip.Addr{addressesOf(web)[0], addressesOf(db)[0]}
	var sockets [2]int
	for i, a := range ends {
		sockets[i] = r.socket(r.at[a], UDP, a, dbPort)
		r.Cleanup(func() { _ = unix.Close(sockets[i]) })
		r.must(unix.Connect(sockets[i], sockaddr(ends[1-i], dbPort)))
	}
	data := make([]byte, 64)
	pass := func(from int) {
		_, err := unix.Write(sockets[from], data)
		if err == nil {
			_, err = unix.Read(sockets[1-from], data)
		}
		if err != nil {
			r.Fatal(err)
		}
	}
	pass(0)
	if reply {
		pass(1)
	}
	return func(int) {
		for range burst {
			pass(0)
		}
	}
}

// queue passes new connections to user space, as kube-network-policies does, and accepts them without looking at them.
// The numbers are from linux/netfilter/nfnetlink_queue.h.
func (r *testNode) queue() {
	const verdict, config, packetHeader, verdictHeader, command, parameters = 1, 2, 1, 2, 1, 2
	var fd int
	r.must(r.node.Do(func() (err error) {
		fd, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_NETFILTER)
		return err
	}))
	socket := os.NewFile(uintptr(fd), "queue")
	r.Cleanup(func() { _ = socket.Close() })
	send := func(kind, attr uint16, value ...byte) error {
		const headers = unix.SizeofNlMsghdr + 4
		request, order := make([]byte, headers+unix.SizeofNlAttr+(len(value)+3)&^3), binary.NativeEndian
		order.PutUint32(request, uint32(len(request)))
		order.PutUint16(request[4:], unix.NFNL_SUBSYS_QUEUE<<8|kind)
		order.PutUint16(request[6:], unix.NLM_F_REQUEST)
		order.PutUint16(request[headers:], uint16(unix.SizeofNlAttr+len(value)))
		order.PutUint16(request[headers+2:], attr)
		copy(request[headers+unix.SizeofNlAttr:], value)
		_, err := socket.Write(request)
		return err
	}
	// bind, and copy 128 bytes of each packet
	r.must(send(config, command, 1, 0, 0, 0), send(config, parameters, 0, 0, 0, 128, 2))
	go func() {
		message := make([]byte, 4096)
		for first := message[unix.SizeofNlMsghdr+4:]; ; {
			if _, err := socket.Read(message); err != nil || binary.NativeEndian.Uint16(first[2:]) != packetHeader {
				return
			}
			_ = send(verdict, verdictHeader, append([]byte{0, 0, 0, 1}, first[4:8]...)...) // accept, and the ID
		}
	}()
	r.run("iptables", "-A", "FORWARD", "-m", "conntrack", "--ctstate", "NEW", "-j", "NFQUEUE")
}

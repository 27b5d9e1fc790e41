package nodeagent

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	mathrand "math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/metrics"
)

const (
	unreachable = "unreachable" // a kind of problem: the node does not answer the pings of -probe-interval; only here

	probeTries   = 3
	probeTimeout = time.Second
	mostProbed   = 100
)

// probeFeature pings other nodes on the path of pods. It finds faults that no node can see in its
// own kernel, such as a firewall between the nodes.
func probeFeature() feature {
	p := &prober{size: 5, silent: map[string]overlay.Problem{}}
	return feature{
		flags: func(f *flag.FlagSet) {
			f.Var((*interval)(&p.every), "probe-interval", "`duration` between pings to a sample of the other nodes, which need CAP_NET_RAW; 0: never")
			f.Var((*number)(&p.size), "probe-peers", "`number` of nodes in a sample; as many unreachable nodes are tried again")
		},
		complete: func(*options) error {
			if p.size < 1 || p.size > mostProbed {
				return &cni.FieldError{Key: "-probe-peers", Value: p.size, Reason: "is out of range", Fix: fmt.Sprintf("use 1 to %d", mostProbed)}
			}
			return validatePeriod("-probe-interval", p.every)
		},
		start: func(a *agent) (hooks, error) {
			if p.agent = a; p.every == 0 {
				return hooks{}, nil
			}
			return hooks{name: "probe", run: p.run, problems: p.problems, warnings: func() []string { return causes(p.forbidden) }, collectors: p.collectors()}, nil
		},
		check: func(context.Context, options) []error { return []error{p.checkRights()} },
	}
}

func validatePeriod(flag string, d time.Duration) error {
	if d != 0 && d < time.Second {
		return &cni.FieldError{Key: flag, Value: d.String(), Reason: "is less than a second", Fix: "use one such as 1m, or 0 for never"}
	}
	return nil
}

type prober struct {
	every     time.Duration
	size      int
	agent     *agent
	forbidden error // guarded by agent.updating

	mu             sync.Mutex
	silent         map[string]overlay.Problem // by node
	answered, lost int
	waited         time.Duration // for all answers
}

func (p *prober) checkRights() error {
	if p.every == 0 {
		return nil
	}
	if err := mayPing(); err != nil {
		return fmt.Errorf("-probe-interval: %w; give the agent the capability NET_RAW", err)
	}
	return nil
}

func mayPing() error {
	socket, err := net.ListenIP("ip4:1", nil)
	if err != nil {
		return err
	}
	return socket.Close()
}

// run visits all peers in turn. It starts at random, so that the agents do not all ping one node.
func (p *prober) run(ctx context.Context) error {
	if err := p.checkRights(); errors.Is(err, fs.ErrPermission) {
		p.agent.warnOf(&p.forbidden)(err)
		return nil
	}
	for position := mathrand.IntN(1 << 20); pause(ctx, p.every); position += p.size {
		if !p.agent.lastReport().Ready {
			continue
		}
		t, _ := p.agent.tracker.Topology()
		var probes sync.WaitGroup
		for _, peer := range p.sample(t.Peers, position) {
			if t.Self != nil {
				probes.Go(func() { p.probe(ctx, *t.Self, peer) })
			}
		}
		probes.Wait()
		p.agent.updateStatus()
	}
	return nil
}

// sample returns the next peers and the next silent peers, and forgets nodes that have left.
func (p *prober) sample(peers []overlay.Peer, position int) map[string]overlay.Peer {
	p.mu.Lock()
	defer p.mu.Unlock()
	var again []overlay.Peer
	still := map[string]overlay.Problem{}
	for _, peer := range peers {
		if problem, ok := p.silent[peer.Name]; ok {
			again, still[peer.Name] = append(again, peer), problem
		}
	}
	p.silent = still
	chosen := map[string]overlay.Peer{}
	for _, list := range [][]overlay.Peer{peers, again} {
		for i := range min(p.size, len(list)) {
			peer := list[(position+i)%len(list)]
			chosen[peer.Name] = peer
		}
	}
	return chosen
}

func (p *prober) probe(ctx context.Context, self, peer overlay.Peer) {
	silent := p.firstSilent(ctx, self, peer)
	if ctx.Err() != nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	_, before := p.silent[peer.Name]
	if !silent.IsValid() {
		if delete(p.silent, peer.Name); before {
			p.agent.log.Info("node answers again", "node", peer.Name)
		}
		return
	}
	text := fmt.Sprintf("node %q: tunnel address %q: does not answer pings; see whether the node is up, and whether firewalls pass %s",
		peer.Name, silent, p.agent.opts.probeTraffic(self, peer))
	p.silent[peer.Name] = overlay.Problem{Node: peer.Name, Kind: unreachable, Value: silent.String(), Message: text}
	if !before {
		p.agent.log.Warn("node is unreachable", "node", peer.Name, "reason", text)
	}
}

// probeTraffic names the packets that firewalls must pass for a probe.
func (o options) probeTraffic(self, peer overlay.Peer) string {
	needed := fmt.Sprintf("UDP port %d", cmp.Or(peer.Tunnel.Port, o.port))
	if peer.Path == overlay.Direct {
		needed = "the addresses of pods"
	}
	return fmt.Sprintf("ICMP and %s between %v and %v", needed, self.Underlay, peer.Underlay)
}

// firstSilent pings one tunnel address of each common family, and returns the first without an answer.
func (p *prober) firstSilent(ctx context.Context, self, peer overlay.Peer) netip.Addr {
	for _, six := range []bool{false, true} {
		inFamily := func(cidr netip.Prefix) bool { return isIPv6(cidr) == six }
		from, to := slices.IndexFunc(self.PodCIDRs, inFamily), slices.IndexFunc(peer.PodCIDRs, inFamily)
		if from >= 0 && to >= 0 && !p.answers(ctx, self.PodCIDRs[from].Addr(), peer.PodCIDRs[to].Addr()) {
			return peer.PodCIDRs[to].Addr()
		}
	}
	return netip.Addr{}
}

func (p *prober) answers(ctx context.Context, from, to netip.Addr) (answered bool) {
	for try := 0; try < probeTries && !answered && ctx.Err() == nil; try++ {
		took, err := ping(from, to)
		p.mu.Lock()
		if answered = err == nil; answered {
			p.answered, p.waited = p.answered+1, p.waited+took
		} else {
			p.lost++
		}
		p.mu.Unlock()
	}
	return answered
}

func (p *prober) problems() []overlay.Problem {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.SortedFunc(maps.Values(p.silent), func(a, b overlay.Problem) int { return cmp.Compare(a.Node, b.Node) })
}

func (p *prober) collectors() []metrics.Collector {
	return []metrics.Collector{
		metrics.Func("cnikit_probe_pings_total", "Pings to other nodes by result: answered or lost.", locked(&p.mu, func(add metrics.Add) {
			add(float64(p.answered), "answered")
			add(float64(p.lost), "lost")
		}), "result"),
		metrics.Func("cnikit_probe_round_trip_seconds_total", "Sum of the round-trip times of answered pings.",
			locked(&p.mu, func(add metrics.Add) { add(p.waited.Seconds()) })),
		metrics.Func("cnikit_probe_unreachable_peers", "Nodes that did not answer their last probe.",
			locked(&p.mu, func(add metrics.Add) { add(float64(len(p.silent))) })),
	}
}

// ping sends an echo request (RFC 792, RFC 4443) and returns the time until the reply.
func ping(from, to netip.Addr) (time.Duration, error) {
	network, request, reply := "ip4:1", byte(8), byte(0)
	if to.Is6() {
		network, request, reply = "ip6:58", 128, 129
	}
	socket, err := net.DialIP(network, &net.IPAddr{IP: from.AsSlice()}, &net.IPAddr{IP: to.AsSlice()})
	if err != nil {
		return 0, err
	}
	defer socket.Close() //nolint:errcheck // nothing is buffered
	packet := append([]byte{request, 0, 0, 0}, rand.Text()[:20]...)
	binary.BigEndian.PutUint16(packet[2:], checksum(packet)) // the kernel replaces it for IPv6
	began := time.Now()
	_, err = socket.Write(packet)
	err = cmp.Or(err, socket.SetReadDeadline(time.Now().Add(probeTimeout)))
	for got := make([]byte, 128); err == nil; {
		var n int
		if n, _, err = socket.ReadFrom(got); n == len(packet) && got[0] == reply && bytes.Equal(got[4:n], packet[4:]) {
			return time.Since(began), nil
		}
	}
	return 0, err
}

// checksum implements RFC 1071 for an even number of bytes.
func checksum(packet []byte) uint16 {
	var sum uint32
	for word := range slices.Chunk(packet, 2) {
		sum += uint32(binary.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	return ^uint16(sum)
}

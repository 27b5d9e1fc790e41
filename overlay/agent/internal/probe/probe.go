// Package probe pings other nodes over the pod network. It finds faults that a node cannot see in its own kernel, such
// as a firewall between the nodes.
package probe

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
)

// Unreachable is a kind of problem: the node does not answer the pings of -probe-interval from this node.
const Unreachable = "unreachable"

// MostPeers is the maximum sample size.
const MostPeers = 100

const (
	probeTries   = 3
	probeTimeout = time.Second
)

// A Prober pings samples of the peers. Its methods are safe for concurrent use.
type Prober struct {
	Every   time.Duration       // between the samples of Run
	Size    int                 // of a sample
	Backend overlay.Description // for messages
	Log     *slog.Logger

	mu     sync.Mutex
	silent map[string]overlay.Problem // by node
	counts Counts
}

// Counts are the results of all pings so far.
type Counts struct {
	Answered, Lost int
	Waited         time.Duration // sum of the round-trip times
}

// MayPing returns an error if this process cannot send pings.
func MayPing() error {
	socket, err := net.ListenIP("ip4:1", nil)
	if err != nil {
		return err
	}
	return socket.Close()
}

// Run pings a few other nodes in turn while this one is ready, until ctx ends. It calls visited after each sample.
func (p *Prober) Run(ctx context.Context, reporter *status.Reporter, topology func() overlay.Topology, visited func()) {
	// Start at a random position, so that the agents do not all ping the same node.
	for position := rand.IntN(1 << 20); wait.Sleep(ctx, p.Every); position += p.Size {
		if last, _ := reporter.Last(); last.Ready {
			p.visit(ctx, topology(), position)
			visited()
		}
	}
}

// visit pings the sample that begins at a position in the list of peers, and returns when it has the results.
func (p *Prober) visit(ctx context.Context, t overlay.Topology, position int) {
	var probes sync.WaitGroup
	for _, peer := range p.sample(t.Peers, position) {
		if t.Self != nil {
			probes.Go(func() { p.probe(ctx, *t.Self, peer) })
		}
	}
	probes.Wait()
}

// sample returns the next peers and the next silent peers, and forgets nodes that have left.
func (p *Prober) sample(peers []overlay.Peer, position int) map[string]overlay.Peer {
	p.mu.Lock()
	defer p.mu.Unlock()

	var again []overlay.Peer
	still := map[string]overlay.Problem{}
	for _, peer := range peers {
		if problem, ok := p.silent[peer.Name]; ok {
			again = append(again, peer)
			still[peer.Name] = problem
		}
	}
	p.silent = still

	chosen := map[string]overlay.Peer{}
	for _, list := range [][]overlay.Peer{peers, again} {
		for i := range min(p.Size, len(list)) {
			peer := list[(position+i)%len(list)]
			chosen[peer.Name] = peer
		}
	}
	return chosen
}

// probe pings one peer, records the result, and logs if it has changed.
func (p *Prober) probe(ctx context.Context, self, peer overlay.Peer) {
	silent := p.firstSilent(ctx, self, peer)
	if ctx.Err() != nil {
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	_, before := p.silent[peer.Name]
	if !silent.IsValid() {
		delete(p.silent, peer.Name)
		if before {
			p.Log.Info("node answers again", "node", peer.Name)
		}
		return
	}

	line := fmt.Sprintf(
		"node %q: tunnel address %q: does not answer pings; check that the node is up, and that firewalls allow %s",
		peer.Name, silent, Traffic(self, peer, p.Backend))
	p.silent[peer.Name] = overlay.Problem{Node: peer.Name, Kind: Unreachable, Value: silent.String(), Message: line}
	if !before {
		p.Log.Warn("node is unreachable", "node", peer.Name, "reason", line)
	}
}

// Traffic names the packets that firewalls must pass for a probe.
func Traffic(self, peer overlay.Peer, d overlay.Description) string {
	if peer.Path == overlay.Direct && !d.Encrypted {
		d.Packets = overlay.Packets{}
	} else {
		d.Packets.Port = cmp.Or(peer.Tunnel.Port, d.Packets.Port)
	}

	switch {
	case !peer.Underlay.IsValid():
		own := cmp.Or(self.Public, self.Underlay)
		return fmt.Sprintf("%s from that node, which has no public address, to %v", Packets(d), own)
	case self.Public.IsValid() && !peer.Private:
		return fmt.Sprintf("ICMP and %s between %v and %v (nodes behind one NAT may need a common site)",
			Packets(d), self.Public, peer.Underlay)
	}
	return fmt.Sprintf("ICMP and %s between %v and %v", Packets(d), self.Underlay, peer.Underlay)
}

// Packets names a backend's packets. It gives no port number for an encrypted tunnel: the nodes' parameters lack it,
// and a backend that is switching between tunnel kinds describes the other kind's port.
func Packets(d overlay.Description) string {
	switch {
	case d.Encrypted && d.Packets.Protocol == 0:
		return "the UDP port of the encrypted tunnel"
	case d.Packets == overlay.Packets{}:
		return "packets with pod IPs"
	}
	return tunnels.Name(d.Packets)
}

// A path leads from an address of this node to one of a peer.
type path struct{ from, to netip.Addr }

// podPaths returns the path between two tunnel addresses for each common family.
func podPaths(self, peer overlay.Peer) (paths []path) {
	for _, six := range []bool{false, true} {
		inFamily := func(cidr netip.Prefix) bool { return cidr.Addr().Is6() == six }
		from := slices.IndexFunc(self.PodCIDRs, inFamily)
		to := slices.IndexFunc(peer.PodCIDRs, inFamily)
		if from >= 0 && to >= 0 {
			paths = append(paths, path{self.PodCIDRs[from].Addr(), peer.PodCIDRs[to].Addr()})
		}
	}
	return paths
}

// firstSilent pings one tunnel address of each common family, and returns the first without an answer.
func (p *Prober) firstSilent(ctx context.Context, self, peer overlay.Peer) netip.Addr {
	for _, on := range podPaths(self, peer) {
		if !p.answers(ctx, on, smallPacket) {
			return on.to
		}
	}
	return netip.Addr{}
}

// answers pings a path up to probeTries times, and counts the results.
func (p *Prober) answers(ctx context.Context, on path, size int) (answered bool) {
	for try := 0; try < probeTries && !answered && ctx.Err() == nil; try++ {
		took, err := ping(on, size)

		p.mu.Lock()
		answered = err == nil
		if answered {
			p.counts.Answered++
			p.counts.Waited += took
		} else {
			p.counts.Lost++
		}
		p.mu.Unlock()
	}
	return answered
}

// Problems returns the nodes that did not answer their last probe.
func (p *Prober) Problems() []overlay.Problem {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.SortedFunc(maps.Values(p.silent), func(a, b overlay.Problem) int { return cmp.Compare(a.Node, b.Node) })
}

// Counts returns the results so far.
func (p *Prober) Counts() Counts {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.counts
}

// ShareFamily reports whether two nodes have Pod CIDRs of the same IP family.
func ShareFamily(a, b overlay.Peer) bool { return len(podPaths(a, b)) > 0 }

// Silent returns the peers that do not answer over the pod network. The blocked ones still answer on the underlay.
func Silent(ctx context.Context, self overlay.Peer, peers []overlay.Peer) (blocked, down []overlay.Peer) {
	var p Prober
	var probes sync.WaitGroup
	silent, up := make([]bool, len(peers)), make([]bool, len(peers))
	for i, peer := range peers {
		probes.Go(func() {
			silent[i] = p.firstSilent(ctx, self, peer).IsValid()
			up[i] = !silent[i]
			if silent[i] && peer.Underlay.IsValid() {
				up[i] = p.answers(ctx, path{from: self.Underlay, to: peer.Underlay}, smallPacket)
			}
		})
	}
	probes.Wait()

	for i, peer := range peers {
		if !up[i] {
			down = append(down, peer)
		} else if silent[i] {
			blocked = append(blocked, peer)
		}
	}
	return blocked, down
}

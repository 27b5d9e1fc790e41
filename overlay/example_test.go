package overlay_test

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// inventory is a Source of nodes that do not change.
type inventory []overlay.Node

func (i inventory) Run(ctx context.Context, sink overlay.Sink) error {
	sink.Replace(i)
	<-ctx.Done()
	return nil
}

// hosts is a Backend with a table of Pod CIDRs and the addresses of their nodes.
type hosts struct {
	routes *reconcile.Table[string, string]
}

func (h hosts) Name() string                  { return "hosts" }
func (h hosts) Describe() overlay.Description { return overlay.Description{} } // no tunnel
func (h hosts) Overhead() int                 { return 0 }
func (h hosts) Targets() []reconcile.Target   { return []reconcile.Target{h.routes} }

func (h hosts) SetTopology(t overlay.Topology) error {
	routes := map[string]string{}
	for _, peer := range t.Peers {
		for _, cidr := range peer.PodCIDRs {
			routes[cidr.String()] = peer.Underlay.String()
		}
	}
	h.routes.Replace(routes)
	return nil
}

// Watch only waits, because only the engine writes to the table.
func (h hosts) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

func (h hosts) Cleanup(context.Context) error { return nil }

// A node agent consists of a source, a backend and Run. Package vxlan has a backend for the kernel;
// this one writes to memory.
func ExampleRun() {
	source := inventory{
		{Name: "node-a", UID: "a1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{Name: "node-b", UID: "b1", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}},
	}
	store := reconciletest.NewFake[string, string](nil)
	backend := hosts{reconcile.NewTable("routes", store, reconcile.TableOptions[string, string]{})}

	ctx, cancel := context.WithCancel(context.Background())
	options := overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}}}
	options.Engine.OnRound = func(r reconcile.Round) {
		if r.Applied > 0 {
			cancel()
		}
	}
	err := overlay.Run(ctx, source, backend, options)
	fmt.Print(store)
	fmt.Println(err)
	// Output:
	// 10.1.2.0/24: 192.0.2.2
	// <nil>
}

// An Agent gives access to its parts while it runs, here to wait until the data path matches the nodes.
func ExampleAgent() {
	source := inventory{
		{Name: "node-a", UID: "a1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{Name: "node-b", UID: "b1", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}},
	}
	store := reconciletest.NewFake[string, string](nil)
	backend := hosts{reconcile.NewTable("routes", store, reconcile.TableOptions[string, string]{})}
	agent, err := overlay.NewAgent(source, backend, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}},
	})
	if err != nil {
		fmt.Println(err)
		return
	}

	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- agent.Run(ctx) }()
	fmt.Println(agent.Engine.Wait(ctx))
	fmt.Print(store)
	cancel()
	fmt.Println(<-ended)
	// Output:
	// <nil>
	// 10.1.2.0/24: 192.0.2.2
	// <nil>
}

// This network has a valid node, a new node with a Pod CIDR of another one, and a node with a typing error.
func ExamplePlan() {
	at := func(day int) time.Time { return time.Date(2025, 3, day, 0, 0, 0, 0, time.UTC) }
	topology := overlay.Plan([]overlay.Node{
		{Name: "node-a", UID: "a1", Created: at(1), Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{
			Name: "node-b", UID: "b1", Created: at(2), Addresses: []string{"192.0.2.2"},
			PodCIDRs: []string{"10.1.2.0/24", "fd00:2::/64"},
		},
		{Name: "node-c", UID: "c1", Created: at(3), Addresses: []string{"192.0.2.3"}, PodCIDRs: []string{"10.1.2.0/25"}},
		{Name: "node-d", UID: "d1", Created: at(4), Addresses: []string{"192.0.2.4"}, PodCIDRs: []string{"10.1.4.1/24"}},
	}, overlay.Local{NodeName: "node-a"}, overlay.Policy{})
	fmt.Print(topology)
	// Output:
	// self node-a at 192.0.2.1 by tunnel, MAC 7a:5a:e4:b4:a7:28, pods [10.1.1.0/24]
	// peer node-b at 192.0.2.2 by tunnel, MAC 82:58:1f:bb:48:c6, pods [10.1.2.0/24 fd00:2::/64]
	// problem: node "node-c": pod CIDR "10.1.2.0/25": overlaps a pod CIDR of the older node "node-b"; assign the node another one
	// problem: node "node-d": pod CIDR "10.1.4.1/24": has host bits set; write 10.1.4.0/24 if you mean that network
}

// A Tracker stores the nodes of a source and plans again after each change. This one has no backend and prints
// the problems.
func ExampleTracker() {
	tracker := overlay.NewTracker(nil, overlay.TrackerOptions{
		Local:      overlay.Local{NodeName: "node-a"},
		OnProblems: func(ps []overlay.Problem) { fmt.Println("problems:", ps) },
	})
	tracker.Replace([]overlay.Node{
		{Name: "node-a", UID: "a1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
	})
	tracker.Upsert(overlay.Node{Name: "node-b", UID: "b1", PodCIDRs: []string{"10.1.2.0/24"}})
	topology, _ := tracker.Topology()
	fmt.Println("peers:", len(topology.Peers))
	// Output:
	// problems: [node "node-b": addresses "": do not contain an IPv4 or IPv6 unicast address; give the node an address that the other nodes can reach]
	// peers: 0
}

// without is a Source that hides a node of another source.
type without struct {
	overlay.Source
	name string
}

func (w without) Run(ctx context.Context, sink overlay.Sink) error {
	return w.Source.Run(ctx, hiding{sink, w.name})
}

type hiding struct {
	overlay.Sink
	name string
}

func (h hiding) hides(n overlay.Node) bool { return n.Name == h.name }

func (h hiding) Replace(nodes []overlay.Node) {
	h.Sink.Replace(slices.DeleteFunc(slices.Clone(nodes), h.hides))
}

func (h hiding) Upsert(n overlay.Node) {
	if h.hides(n) {
		h.Delete(n.Name) // with a rule other than the name, the node may have passed before
		return
	}
	h.Sink.Upsert(n)
}

// Unwrap is for overlay.Flush.
func (h hiding) Unwrap() overlay.Sink { return h.Sink }

// A source delivers a changed list in one call. This sink is wrapped, so it gets the whole list.
func ExampleAmend() {
	tracker := overlay.NewTracker(nil, overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}})
	var sink overlay.Sink = hiding{tracker, "node-c"}

	nodes := []overlay.Node{
		{Name: "node-a", UID: "a1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{Name: "node-b", UID: "b1", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}},
		{Name: "node-c", UID: "c1", Addresses: []string{"192.0.2.3"}, PodCIDRs: []string{"10.1.3.0/24"}},
	}
	sink.Replace(nodes[:1])
	nodes[1].Data = map[string]string{"publicKey": "Yg=="}
	overlay.Amend(sink, nodes[1:], nil, func() []overlay.Node { return nodes })
	overlay.Flush(sink)

	topology, _ := tracker.Topology()
	for _, peer := range topology.Peers {
		fmt.Println(peer.Name, peer.Data)
	}
	// Output:
	// node-b map[publicKey:Yg==]
}

// keyed is a Backend that publishes a key, and needs the key of each peer.
type keyed struct {
	hosts
	publicKey string

	mu      sync.Mutex
	keyless []overlay.Problem
}

func (k *keyed) Describe() overlay.Description {
	return overlay.Description{
		Packets:  overlay.Packets{Port: 51820},
		Problems: k.peersWithoutKey,
		Advertise: func() (overlay.Parameters, map[string]string) {
			return overlay.Parameters{Port: 51820}, map[string]string{"publicKey": k.publicKey}
		},
	}
}

func (k *keyed) SetTopology(t overlay.Topology) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.keyless = nil
	var usable []overlay.Peer
	for _, peer := range t.Peers {
		if peer.Data["publicKey"] != "" {
			usable = append(usable, peer)
			continue
		}
		message := fmt.Sprintf("node %q: data publicKey is missing; start its agent", peer.Name)
		k.keyless = append(k.keyless, overlay.Problem{Node: peer.Name, Kind: "no-key", Message: message})
	}
	t.Peers = usable
	return k.hosts.SetTopology(t)
}

func (k *keyed) peersWithoutKey() []overlay.Problem {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.Clone(k.keyless)
}

// A backend describes its packets, the data that it publishes, and the peers that it cannot use.
func ExampleDescription() {
	store := reconciletest.NewFake[string, string](nil)
	routes := reconcile.NewTable("routes", store, reconcile.TableOptions[string, string]{})
	backend := &keyed{hosts: hosts{routes}, publicKey: "YQ=="}

	tracker := overlay.NewTracker(backend, overlay.TrackerOptions{Local: overlay.Local{NodeName: "node-a"}})
	tracker.Replace([]overlay.Node{
		{Name: "node-a", UID: "a1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{Name: "node-b", UID: "b1", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}},
	})

	description := backend.Describe()
	fmt.Println(description.Advertise())
	fmt.Println(description.Problems())
	// Output:
	// port=51820 map[publicKey:YQ==]
	// [node "node-b": data publicKey is missing; start its agent]
}

// Two sites use the same private range. Node a reaches b at its private address, and c at its public one.
func ExamplePlan_behindNAT() {
	node := func(name, pods, public, private, site string) overlay.Node {
		return overlay.Node{
			Name: name, UID: name, PodCIDRs: []string{pods},
			Addresses: []string{public}, Private: []string{private}, Site: site,
		}
	}
	t := overlay.Plan([]overlay.Node{
		node("a", "10.244.1.0/24", "203.0.113.1", "192.168.0.1", "east"),
		node("b", "10.244.2.0/24", "203.0.113.2", "192.168.0.2", "east"),
		node("c", "10.244.3.0/24", "198.51.100.3", "192.168.0.2", "west"),
	}, overlay.Local{NodeName: "a", Addresses: []netip.Addr{netip.MustParseAddr("192.168.0.1")}}, overlay.Policy{})
	fmt.Println("sends from", t.Self.Underlay, "as", t.Self.Public)
	for _, peer := range t.Peers {
		fmt.Println(peer.Name, "at", peer.Underlay)
	}
	// Output:
	// sends from 192.168.0.1 as 203.0.113.1
	// b at 192.168.0.2
	// c at 198.51.100.3
}

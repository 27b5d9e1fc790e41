package vxlan

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// A model runs a backend on a fake kernel with foreign state.
type model struct {
	t       *testing.T
	random  *rand.Rand
	kernel  *fakeKernel
	config  Config
	backend *Backend
	stop    func()
	self    overlay.Peer
	peers   []overlay.Peer
	serial  int

	coalesce time.Duration // of the engine
}

// The kernel refuses the IPv4 route of one node, and a foreign route has the key of the IPv6 route of another.
const refusedNode, blockedNode = 200, 201

func TestModel(t *testing.T) {
	seeds := 6
	if testenv.Everything(t) {
		seeds = testenv.Scale(t, 75)
	}
	for seed := range uint64(seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { synctest.Test(t, func(t *testing.T) { runModel(t, seed) }) })
	}
}

func runModel(t *testing.T, seed uint64) {
	m := &model{
		t: t, random: rand.New(rand.NewPCG(seed, 0)), self: testPeer(1), config: Config{Network: "pods"}.withDefaults(),
	}
	m.kernel = newFakeKernel(seed, m.self.Underlay)
	k := m.kernel
	k.lies, k.refused = seed%2 == 0, testPeer(refusedNode).PodCIDRs[0]
	m.addForeign()
	foreign := m.foreign()
	for range 8 + m.random.IntN(20) {
		m.peers = append(m.peers, m.newPeer())
	}
	bad := []overlay.Peer{testPeer(refusedNode), testPeer(blockedNode)}
	if seed%3 == 0 {
		m.peers = append(m.peers, bad...)
	}
	m.start()
	defer func() { m.stop() }()

	for range 3 {
		k.locked(func() { k.faults = m.random.Float64() / 20 })
		for range 25 {
			[]func(){m.changePeer, m.changePeer, m.changePeer, m.swap, m.drift, m.drift, m.drift, m.restart}[m.random.IntN(8)]()
			time.Sleep(time.Duration(m.random.ExpFloat64() * float64(time.Second)))
		}
		k.locked(func() { k.faults = 0 })
		time.Sleep(3 * time.Minute)
		m.check()
		require.Equal(t, foreign, m.foreign())
	}

	for range 10 { // one round suffices, with or without bad peers
		before := m.writes()
		m.changePeer()
		time.Sleep(10 * time.Millisecond)
		m.check()
		require.LessOrEqual(t, m.writes()-before, 5+5+len(bad), "one node removed, one added, and retries")
	}
	time.Sleep(m.config.Linger + time.Second) // the last change may have ended a tunnel
	if before := m.writes(); seed%3 != 0 {
		time.Sleep(3 * time.Minute)
		require.Equal(t, before, m.writes(), "idle")
	}
}

// The node's MAC address is not the derived one, so it doesn't tell a half-made device from another program's.
func TestAKillLeavesNoDeviceThatLooksForeign(t *testing.T) {
	for name, reconfigure := range map[string]func(*model){
		"another port": func(m *model) { m.config.Port, m.self.Tunnel.Port = 4790, 4790 },
		"another MAC":  func(m *model) { m.self.MAC[4]++ },
	} {
		t.Run(name, func(t *testing.T) {
			for lastWrite, killed := 1, true; killed; lastWrite++ {
				synctest.Test(t, func(t *testing.T) {
					m := &model{t: t, self: testPeer(1), config: Config{}.withDefaults()}
					m.self.Tunnel.Port = 4791 // needs a listener too
					m.kernel = newFakeKernel(1, m.self.Underlay)
					m.kernel.lastWrite = lastWrite

					m.start()
					time.Sleep(time.Second)
					m.stop()
					killed = m.writes() > lastWrite
					m.kernel.locked(m.checkOwnership)

					m.kernel.lastWrite = 0
					reconfigure(m)
					m.start()
					defer m.stop()
					time.Sleep(m.config.Linger + time.Minute)
					m.check()
				})
			}
		})
	}
}

func TestAKernelWithoutAlternativeNamesConverges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &model{t: t, self: testPeer(1), config: Config{}.withDefaults()}
		m.kernel = newFakeKernel(1, m.self.Underlay)
		m.kernel.old = true

		m.start()
		defer m.stop()
		time.Sleep(time.Minute)
		m.check()

		seen, err := deviceStore(m.backend.kernel).Observe(t.Context())
		require.NoError(t, err)
		require.Equal(t, m.backend.want.devices, seen)
	})
}

func (m *model) writes() (n int) {
	m.kernel.locked(func() { n = m.kernel.writes })
	return n
}

// start runs an engine. It needs a periodic resync only if dumps lie.
func (m *model) start() {
	b, err := New(m.config)
	require.NoError(m.t, err)
	b.kernel.conn, m.backend = m.kernel, b
	engine, err := reconcile.New(reconcile.Options{
		Targets: b.Targets(), Resync: map[bool]time.Duration{false: -1}[m.kernel.lies], Coalesce: m.coalesce,
	})
	require.NoError(m.t, err)
	ctx, cancel := context.WithCancel(m.t.Context())
	var parts sync.WaitGroup
	parts.Go(func() { assert.NoError(m.t, engine.Run(ctx)) })
	parts.Go(func() { assert.NoError(m.t, b.Watch(ctx, engine.Trigger)) })
	m.stop = func() { cancel(); parts.Wait() }
	require.NoError(m.t, b.SetTopology(overlay.Topology{Self: &m.self, Peers: m.peers}))
}

func (m *model) restart() {
	m.stop()
	m.config.Port, m.self.Tunnel.Port = 4789+m.random.IntN(2), 4789+m.random.IntN(2)
	m.start()
}

// newPeer returns a peer whose Pod CIDRs are free, but may have been used before.
func (m *model) newPeer() overlay.Peer {
	p := testPeer(2 + m.random.IntN(40))
	if slices.ContainsFunc(m.peers, func(o overlay.Peer) bool { return o.PodCIDRs[0] == p.PodCIDRs[0] }) {
		return m.newPeer()
	}
	m.serial++
	p.Name, p.PodCIDRs = fmt.Sprint(m.serial), p.PodCIDRs[:1+m.random.IntN(2)]
	p.MAC, p.Underlay = overlay.TunnelMAC(p.Name), netip.AddrFrom4([4]byte{198, 18, byte(m.serial >> 8), byte(m.serial)})
	p.Path = overlay.Path(m.random.IntN(2))
	p.Tunnel = []overlay.Parameters{{}, {Port: 4789, MTU: 1400}, {VNI: 7, MTU: 9000}}[m.random.IntN(3)]
	return p
}

func (m *model) changePeer() {
	i, p := m.random.IntN(8), m.newPeer()
	if m.random.IntN(2) == 0 {
		p.MAC = m.peers[i].MAC
	}
	if m.random.IntN(2) == 0 {
		p.PodCIDRs = m.peers[i].PodCIDRs
	}
	require.NoError(m.t, m.backend.ChangePeers(overlay.Change{Removed: m.peers[i : i+1], Added: []overlay.Peer{p}}))
	m.peers[i] = p
}

func (m *model) swap() {
	pair := m.peers[m.random.IntN(7):][:2]
	old := slices.Clone(pair)
	pair[0].PodCIDRs, pair[1].PodCIDRs = pair[1].PodCIDRs, pair[0].PodCIDRs
	require.NoError(m.t, m.backend.ChangePeers(overlay.Change{Removed: old, Added: pair}))
}

func (m *model) drift() {
	k := m.kernel
	k.mu.Lock()
	defer k.mu.Unlock()
	v := k.device(m.config.Device, 0)
	if v == nil {
		return
	}
	event, other := nl.Event{Kind: nl.LinkEvent, Link: v.Index}, testPeer(2+m.random.IntN(40))
	switch cidr := other.PodCIDRs[m.random.IntN(2)]; m.random.IntN(7) {
	case 0:
		k.down(v)
	case 1:
		k.remove(v)
	case 2: // the same device with another index
		k.remove(v)
		k.insert(*v)
	case 3:
		k.underlay.MTU, event.Link = 1400+100*m.random.IntN(2), k.underlay.Index
	case 4:
		event.Kind = nl.AddrEvent
		k.dropAddrs(v)
	case 5:
		event.Kind = nl.RouteEvent
		maps.DeleteFunc(k.routes, func(_ routeKey, r nl.Route) bool { return r.Link == v.Index && k.random.IntN(4) == 0 })
		_ = k.writeRoute(nl.Set,
			nl.Route{Dst: cidr, Metric: Metric(cidr), Gateway: cidr.Addr().Next(), Link: v.Index, OnLink: true, Protocol: 155})
	case 6:
		event.Kind = nl.NeighEvent
		maps.DeleteFunc(k.neighbors, func(n, _ nl.Neighbor) bool { return n.Link == v.Index && k.random.IntN(4) == 0 })
		n := nl.Neighbor{
			Link: v.Index, IP: cidr.Addr(), MAC: other.MAC, State: unix.NUD_PERMANENT, Forwarding: m.random.IntN(2) == 0,
		}
		k.neighbors[fakeKey(n)] = n
	}
	k.announce(event)
}

const foreignLink = 3

func (m *model) addForeign() {
	k := m.kernel
	k.devices[foreignLink] = &netlink.Vxlan{
		LinkAttrs: netlink.LinkAttrs{Name: "flannel.1", Index: foreignLink, Flags: net.FlagUp}, VxlanId: 1, Port: 4789,
	}
	for _, r := range []nl.Route{
		{Dst: testPeer(blockedNode).PodCIDRs[1], Metric: 1024}, {Dst: testPeer(2).PodCIDRs[0], Metric: 1 << 30},
		{Dst: testPeer(99).PodCIDRs[0], Protocol: 155},
	} {
		r.Link = foreignLink
		require.NoError(m.t, k.writeRoute(nl.Add, r))
	}
	k.WriteNeighbors(nl.Set,
		[]nl.Neighbor{{Link: foreignLink, IP: testPeer(2).PodCIDRs[0].Addr()}, {Link: foreignLink, Forwarding: true}})
}

func (m *model) foreign() (state []any) {
	k := m.kernel
	k.locked(func() {
		routes, neighbors := maps.Clone(k.routes), maps.Clone(k.neighbors)
		maps.DeleteFunc(routes, func(_ routeKey, r nl.Route) bool { return r.Link != foreignLink })
		maps.DeleteFunc(neighbors, func(n, _ nl.Neighbor) bool { return n.Link != foreignLink })
		state = []any{fmt.Sprint(k.devices[foreignLink]), routes, neighbors}
	})
	return state
}

// check follows a packet to each Pod CIDR through the kernel's tables, and requires that no other entries exist.
func (m *model) check() {
	t, k := m.t, m.kernel
	k.mu.Lock()
	defer k.mu.Unlock()
	v := k.device(m.config.Device, 0)
	require.NotNil(t, v)
	require.Equal(t, []int{m.config.Port, k.underlay.MTU - 50}, []int{v.Port, v.MTU})
	m.checkOwnership()
	require.True(t, slices.ContainsFunc(slices.Collect(maps.Values(k.devices)), func(l *netlink.Vxlan) bool {
		return tunnelOf(l) == m.config.tunnel().Of(m.self) && l.Flags&net.FlagUp != 0
	}), "receives on the advertised port")
	routes, neighbors := maps.Clone(k.routes), maps.Clone(k.neighbors)
	lookUp := func(key nl.Neighbor) nl.Neighbor { delete(neighbors, key); return k.neighbors[key] }
	for _, p := range m.peers {
		for _, cidr := range p.PodCIDRs {
			link, via := k.underlay.Index, p.Underlay
			if p.Path == overlay.Tunnel || cidr.Addr().Is6() {
				link, via = v.Index, cidr.Addr()
				e := lookUp(nl.Neighbor{Link: link, Forwarding: true, MAC: lookUp(nl.Neighbor{Link: link, IP: via}).MAC})
				require.Equal(t, []any{p.MAC, p.Underlay, cmp.Or(p.Tunnel.Port, v.Port), p.Tunnel.VNI},
					[]any{overlay.MAC(e.MAC), e.IP, cmp.Or(e.Port, v.Port), e.VNI})
			}
			if r := routes[keyFor(cidr)]; cidr != k.refused && r.Link != foreignLink {
				require.Equal(t, []any{link, via, min(cmp.Or(p.Tunnel.MTU, v.MTU), v.MTU)},
					[]any{r.Link, r.Gateway, cmp.Or(r.MTU, v.MTU)}, cidr.String())
				delete(routes, keyFor(cidr))
			}
		}
	}
	for _, r := range routes {
		require.Equal(t, foreignLink, r.Link, "left over: %v", r)
	}
	for n := range neighbors {
		require.NotEqual(t, v.Index, n.Link, "left over: %v", n)
	}
}

// checkOwnership requires that the backend recognizes its devices, and that none is up before it is complete. The
// caller has locked the kernel.
func (m *model) checkOwnership() {
	for _, l := range m.kernel.devices {
		_, ours := m.backend.kernel.ours(l)
		require.Equal(m.t, l.Index != foreignLink, ours, l.Name)

		// A device for a tunnel that we no longer advertise may stay half made, and down, until that tunnel expires.
		if ours && l.Flags&net.FlagUp != 0 {
			require.Equal(m.t, m.config.alias(), l.Alias, l.Name)
			require.Equal(m.t, m.self.MAC, macOf(l.HardwareAddr), l.Name)
		}
	}
}

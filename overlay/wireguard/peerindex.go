package wireguard

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// These are the keys of [overlay.Node].Data that the backend advertises and reads. It does not use the port in
// [overlay.Parameters], which belongs to the other backend while a network changes its backend.
const (
	PublicKeyData = "publicKey"  // the public key in base64
	PortData      = "listenPort" // the UDP port; without it [DefaultPort]
)

// These are the kinds of [overlay.Problem] of the backend. Packets for the pods of such a node are dropped; with
// NoEndpoint only until the node dials this one.
const (
	NoKey        = "no-key"        // the node has not published a key
	BadKey       = "bad-key"       // the key is not 32 bytes in base64
	DuplicateKey = "duplicate-key" // an older node has the key
	NoEndpoint   = "no-endpoint"   // the port is invalid or taken, or neither of two nodes has a public address
	NoHandshake  = "no-handshake"  // the node has no session, and has not answered for a minute
)

// A peerIndex computes the desired state from the nodes. The cost of a change depends only on the changed nodes and on
// the nodes with the same keys or addresses. It does no I/O.
type peerIndex struct {
	config Config
	self   overlay.Peer // zero before the first topology

	nodes     map[string]overlay.Peer    // the other nodes, by name
	claims    map[wgtypes.Key][]string   // names of the nodes that publish each key, including this node
	byAddress map[netip.Addr][]string    // names of the other nodes at an address; several behind one NAT
	problems  map[string]overlay.Problem // by node
	mtus      map[int]int                // number of peers that advertise an MTU

	peers map[wgtypes.Key]peer
	pods  *hostnet.PodIndex
}

func newPeerIndex(c Config, self overlay.Peer) *peerIndex {
	x := &peerIndex{
		config: c, self: self,
		nodes: map[string]overlay.Peer{}, claims: map[wgtypes.Key][]string{}, problems: map[string]overlay.Problem{},
		byAddress: map[netip.Addr][]string{}, mtus: map[int]int{},
		peers: map[wgtypes.Key]peer{}, pods: &hostnet.PodIndex{},
	}

	x.pods.SetSelf(self)
	if key, ok := keyOf(self); ok {
		x.claims[key] = []string{self.Name}
	}
	return x
}

func keyOf(p overlay.Peer) (wgtypes.Key, bool) { return parseKey(p.Data[PublicKeyData]) }

// touched has the keys of the tables that a change may have affected.
type touched struct {
	keys  []wgtypes.Key
	cidrs []netip.Prefix
}

// change removes and adds peers. It omits invalid ones and names them in the error; [overlay.Plan] never returns any.
func (x *peerIndex) change(c overlay.Change) (t touched, _ error) {
	keys, addresses := map[wgtypes.Key]bool{}, map[netip.Addr]bool{}
	touch := func(p overlay.Peer) {
		if key, ok := keyOf(p); ok {
			keys[key] = true
		}
	}
	for _, p := range slices.Concat(c.Removed, c.Added) {
		touch(p)
		addresses[p.Underlay] = true
		t.cidrs = append(t.cidrs, p.PodCIDRs...)
	}

	for _, p := range c.Removed {
		x.remove(p.Name)
	}
	var errs []error
	var omitted []overlay.Peer
	for _, p := range c.Added {
		if err := x.check(p); err != nil {
			errs = append(errs, fmt.Errorf("peer %q: %w", p.Name, err))
			omitted = append(omitted, p)
			continue
		}
		x.add(p)
	}
	for _, p := range omitted { // last, so that they take no Pod CIDR from a usable peer
		x.protect(p)
	}

	// A peer's endpoint and allowed IPs also depend on the other nodes at its address.
	for a := range addresses {
		for _, name := range x.byAddress[a] {
			touch(x.nodes[name])
		}
	}

	for key := range keys {
		x.assignKey(key)
		t.keys = append(t.keys, key)
	}
	return t, errors.Join(errs...)
}

// check returns an error if p cannot be added: its name or a Pod CIDR is taken, or its address or a Pod CIDR is
// unusable.
func (x *peerIndex) check(p overlay.Peer) error {
	if x.hasName(p.Name) {
		return errors.New("another node has the name; give each node its own")
	}
	if err := checkAddress(p.Underlay); err != nil && p.Underlay.IsValid() { // without one, the node dials out
		return err
	}
	if err := checkAddress(p.Alternate); err != nil && p.Alternate.IsValid() {
		return err
	}

	if err := checkPods(p.PodCIDRs); err != nil {
		return err
	}
	for _, cidr := range p.PodCIDRs {
		if x.pods.Owner(cidr) != "" {
			return fmt.Errorf("pod CIDR %v: another node already uses it; give each node its own", cidr)
		}
	}
	return nil
}

// checkSelf refuses a local node whose device would have no underlay, or would lose its addresses and its guard.
func checkSelf(self overlay.Peer) error {
	if err := checkAddress(self.Underlay); err != nil {
		return err
	}
	if len(self.PodCIDRs) == 0 {
		return fmt.Errorf("pod CIDRs: %v", hostnet.NoPrefix())
	}
	return checkPods(self.PodCIDRs)
}

func checkAddress(a netip.Addr) error {
	if !a.IsValid() || a.Is4In6() || a.Zone() != "" {
		return fmt.Errorf(
			"address %v: not a plain IPv4 or IPv6 address; give the node one that has no zone and is not IPv4-mapped", a)
	}
	return nil
}

func checkPods(cidrs []netip.Prefix) error {
	for _, cidr := range cidrs {
		if fault := hostnet.CheckPrefix(cidr); fault != nil {
			return fmt.Errorf("pod CIDR %v: %v", cidr, fault)
		}
	}
	return nil
}

// add indexes a node that has passed check, and records a problem if it has no valid public key. Creating its
// WireGuard peer is left to [peerIndex.assignKey].
func (x *peerIndex) add(p overlay.Peer) {
	x.nodes[p.Name] = p
	x.mtus[p.Tunnel.MTU]++
	if p.Underlay.IsValid() {
		x.byAddress[p.Underlay] = append(x.byAddress[p.Underlay], p.Name)
	}
	x.pods.Change(overlay.Change{Added: []overlay.Peer{p}})

	switch key, ok := keyOf(p); {
	case ok:
		x.claims[key] = append(x.claims[key], p.Name)
	case p.Data[PublicKeyData] == "":
		x.noteProblem(p, NoKey, PublicKeyData, "", "is missing; start the node's agent with WireGuard, or publish its key")
	default:
		x.noteProblem(p, BadKey, PublicKeyData, "", "is not a key of 32 bytes in base64; publish the node's public key")
	}
}

// protect indexes only the usable Pod CIDRs of a node that has failed check. The packets for them are then dropped,
// instead of leaving unencrypted.
func (x *peerIndex) protect(p overlay.Peer) {
	if x.hasName(p.Name) {
		return
	}

	unusable := func(cidr netip.Prefix) bool { return !isNetwork(cidr) || x.pods.Owner(cidr) != "" }
	bare := overlay.Peer{Name: p.Name, PodCIDRs: slices.DeleteFunc(slices.Clone(p.PodCIDRs), unusable)}
	x.nodes[bare.Name] = bare
	x.mtus[bare.Tunnel.MTU]++
	x.pods.Change(overlay.Change{Added: []overlay.Peer{bare}})
}

func (x *peerIndex) hasName(name string) bool {
	_, known := x.nodes[name]
	return known || name == x.self.Name
}

func (x *peerIndex) remove(name string) {
	p, known := x.nodes[name]
	if !known {
		return
	}

	delete(x.nodes, name)
	delete(x.problems, name)
	hostnet.Decrement(x.mtus, p.Tunnel.MTU)
	x.pods.Change(overlay.Change{Removed: []overlay.Peer{p}})
	removeName(x.byAddress, p.Underlay, name)
	if key, ok := keyOf(p); ok {
		removeName(x.claims, key, name)
	}
}

func removeName[K comparable](lists map[K][]string, key K, name string) {
	lists[key] = slices.DeleteFunc(lists[key], func(n string) bool { return n == name })
	if len(lists[key]) == 0 {
		delete(lists, key)
	}
}

// noteProblem records that the value of key in a node's Data makes its pods unreachable.
func (x *peerIndex) noteProblem(p overlay.Peer, kind, key, other, reason string) {
	value := p.Data[key]
	x.problems[p.Name] = overlay.Problem{
		Node: p.Name, Kind: kind, Value: value, Other: other,
		Message: fmt.Sprintf("node %q: %s %.64q: %s", p.Name, key, value, reason),
	}
}

func (x *peerIndex) node(name string) overlay.Peer {
	if name == x.self.Name {
		return x.self
	}
	return x.nodes[name]
}

// assignKey gives a key to the oldest node that claims it, so that all nodes agree and a new node never takes over.
func (x *peerIndex) assignKey(key wgtypes.Key) {
	delete(x.peers, key)
	claimants := x.claims[key]
	if len(claimants) == 0 {
		return
	}

	winner := x.node(slices.MinFunc(claimants, func(a, b string) int { return byAge(x.node(a), x.node(b)) }))
	for _, name := range claimants {
		delete(x.problems, name)
		if name == winner.Name {
			continue
		}
		x.noteProblem(x.node(name), DuplicateKey, PublicKeyData, winner.Name,
			fmt.Sprintf("the older node %q has the same key; rotate the key of %q", winner.Name, name))
	}

	if !slices.Contains(claimants, x.self.Name) { // a device cannot be its own peer
		x.admitPeer(key, winner)
	}
}

// byAge is the order of [overlay.Plan].
func byAge(a, b overlay.Peer) int {
	if a.Created.IsZero() != b.Created.IsZero() {
		return b.Created.Compare(a.Created) // a node without a time is the youngest
	}
	return cmp.Or(a.Created.Compare(b.Created), cmp.Compare(a.UID, b.UID), cmp.Compare(a.Name, b.Name))
}

// admitPeer makes a node a WireGuard peer. Without an endpoint it is still a peer, because it may dial this node.
func (x *peerIndex) admitPeer(key wgtypes.Key, p overlay.Peer) {
	want := peer{Node: p.Name, Endpoint: x.endpoint(p), Allowed: slices.Clone(p.PodCIDRs), Keepalive: x.keepalive(p)}

	// Allow the node's IPs too, so that a socket bound to one of them can reach pods through the tunnel.
	if len(x.byAddress[p.Underlay]) == 1 {
		want.Allowed = append(want.Allowed, hostnet.HostPrefix(p.Underlay))
	}
	if p.Alternate.IsValid() {
		want.Allowed = append(want.Allowed, hostnet.HostPrefix(p.Alternate))
	}

	slices.SortFunc(want.Allowed, comparePrefix)
	x.peers[key] = want
}

// endpoint returns the zero value for a node that this one cannot dial.
func (x *peerIndex) endpoint(p overlay.Peer) netip.AddrPort {
	port := portOf(p)
	if !p.Underlay.IsValid() {
		if x.self.Private && !x.self.Public.IsValid() {
			x.problems[p.Name] = overlay.Problem{
				Node: p.Name, Kind: NoEndpoint, Other: x.self.Name,
				Message: fmt.Sprintf("node %q: does not have a public address, and neither does this node; "+
					"give one of them a public address, or both the same site", p.Name),
			}
		}
		return netip.AddrPort{}
	}
	if port == 0 {
		x.noteProblem(p, NoEndpoint, PortData, "", "is not a UDP port; publish a number from 1 to 65535")
		return netip.AddrPort{}
	}

	// If several nodes share an address and a port, the oldest gets the endpoint.
	oldest := p
	for _, name := range x.byAddress[p.Underlay] {
		if other := x.nodes[name]; portOf(other) == port && byAge(other, oldest) < 0 {
			oldest = other
		}
	}

	at := netip.AddrPortFrom(p.Underlay, port)
	if oldest.Name != p.Name {
		x.problems[p.Name] = overlay.Problem{
			Node: p.Name, Kind: NoEndpoint, Value: at.String(), Other: oldest.Name,
			Message: fmt.Sprintf("node %q: endpoint %q: the older node %q has the same endpoint; "+
				"give each node behind the address a port of its own, and forward it", p.Name, at, oldest.Name),
		}
		return netip.AddrPort{}
	}
	return at
}

// portOf returns 0 for an invalid port.
func portOf(p overlay.Peer) uint16 {
	text, published := p.Data[PortData]
	if !published {
		return DefaultPort
	}

	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return 0
	}
	return uint16(port)
}

// keepalive returns a peer's persistent keepalive interval. Keepalives hold NAT mappings open, and with ReceiveOnly
// their handshakes show which paths work.
func (x *peerIndex) keepalive(p overlay.Peer) time.Duration {
	translated := x.self.Private && !p.Private // a peer that we reach at its private address is in our site
	if x.config.Keepalive == 0 && (translated || x.config.ReceiveOnly) {
		return natKeepalive
	}
	return x.config.Keepalive
}

func (x *peerIndex) sortedProblems() []overlay.Problem {
	byNode := func(a, b overlay.Problem) int { return cmp.Compare(a.Node, b.Node) }
	return slices.SortedFunc(maps.Values(x.problems), byNode)
}

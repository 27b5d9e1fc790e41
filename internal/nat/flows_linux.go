package nat

import (
	"encoding/binary"
	"net"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// A trace is a UDP element of a set "mapped". It outlasts its claims until their flows are removed from the connection
// tracking, so that the next DEL finds the port after a failure or a kill in between. Alone it does not affect packets.
type trace struct {
	comment   string
	container netip.Addr
	port      uint16
}

func (e element) isTrace() bool { return isMapped(e.set) && e.Key[len(e.Key)-8] == unix.IPPROTO_UDP }

// trace returns the trace that an element is, or that belongs to a claim. ok is false for other elements.
func (e element) trace() (t trace, ok bool) {
	service := len(e.Key) - 8
	if isClaim(e.set) {
		service -= 4
	}
	if !isClaim(e.set) && !isMapped(e.set) || e.Key[service] != unix.IPPROTO_UDP {
		return trace{}, false
	}
	return trace{e.Comment, e.container(), binary.BigEndian.Uint16(e.Key[service+4:])}, true
}

// withdraw is remove, but leaves the traces to Finish.
func (p *PortMap) withdraw(unwanted func(element) bool) ([]element, error) {
	return p.remove(func(e element) bool {
		if !e.isTrace() {
			return unwanted(e)
		}
		if t, _ := e.trace(); unwanted(e) {
			p.traces[t] = true
		}
		return false
	})
}

// Forget makes the next UDP packets to the changed mappings follow the current rules. It reads all connections of the node,
// which takes long; other handles may change the table meanwhile.
func (p *PortMap) Forget() error {
	at := p.changedPorts()
	if len(at) == 0 {
		return nil
	}
	own, err := net.InterfaceAddrs()
	if err != nil {
		return err
	}
	return nft.Forget(nil, func(f nft.Flow) bool {
		if f.Protocol != unix.IPPROTO_UDP {
			return false
		}
		dst := f.Orig.Dst
		addr := dst.Addr()
		local := addr.IsLoopback() || slices.ContainsFunc(own, func(a net.Addr) bool { return a.(*net.IPNet).IP.Equal(addr.AsSlice()) })
		return local && slices.ContainsFunc(at[dst.Port()], func(r Range) bool { return r.First.Is4() == addr.Is4() && r.contains(addr) })
	})
}

// changedPorts returns the addresses of the node for each changed UDP port. A trace without its claims stands for all addresses.
func (p *PortMap) changedPorts() map[uint16][]Range {
	at, claimed := map[uint16][]Range{}, map[trace]bool{}
	all := func(t trace) Range { return RangeOf(netip.PrefixFrom(t.container, 0)) }
	for _, e := range p.changed {
		t, ok := e.trace()
		if !ok || !isClaim(e.set) {
			continue
		}
		r := all(t)
		if end, n := len(e.Key)-12, t.container.BitLen()/8; end > 0 { // the key has an address before protocol and port
			r.First, _ = netip.AddrFromSlice(e.Key[end-n : end])
			r.Last, _ = netip.AddrFromSlice(e.End[end-n : end])
		}
		at[t.port], claimed[t] = append(at[t.port], r), true
	}
	for t := range p.traces {
		if !claimed[t] {
			at[t.port] = append(at[t.port], all(t))
		}
	}
	return at
}

// Unfinished reports whether the changes need [PortMap.Finish].
func (p *PortMap) Unfinished() bool { return len(p.traces) > 0 }

// Finish removes the last elements of removed UDP mappings. It is a change. Call it only after the earlier changes and
// [PortMap.Forget] have succeeded.
func (p *PortMap) Finish() error {
	claims, err := p.list(isClaim)
	if err != nil {
		return err
	}
	for _, c := range claims {
		if t, ok := c.trace(); ok {
			delete(p.traces, t) // added again since
		}
	}
	_, err = p.remove(func(e element) bool {
		t, ok := e.trace()
		return ok && p.traces[t]
	})
	return err
}

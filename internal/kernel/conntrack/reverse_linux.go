package conntrack

import (
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// These are constants of linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_tcp.h.
const (
	conntrackNew = unix.NFNL_SUBSYS_CTNETLINK << 8

	ctaProtoInfo = 4
	ctaTimeout   = 7
	ctaMark      = 8

	ctaTCP           = 1
	ctaTCPState      = 1
	ctaTCPFlagsOrig  = 4
	ctaTCPFlagsReply = 5

	tcpEstablished = 3

	windowScale = 1 << 0
	beLiberal   = 1 << 3
)

// ReversePickedUp swaps client and server in the TCP entries in ns for which backwards returns true. It asks only about
// open connections without NAT that the kernel has picked up after their handshake, because only for these it had to
// guess the client. A nil ns is the namespace of the calling thread.
func ReversePickedUp(ns *netns.NS, backwards func(Flow) bool) error {
	socket, err := nlmsg.OpenNetfilter(ns)
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	defer socket.Close()

	type replacement struct{ old, reversed nlmsg.Object }
	var all []replacement
	check := func(entry nlmsg.Object) {
		if !isPickedUp(entry.Attrs) {
			return
		}
		if f := flowOf(entry.Attrs); !f.isTranslated() && backwards(f) {
			all = append(all, replacement{identity(entry), reversed(entry)})
		}
	}
	if err := socket.Scan(conntrackGet, unix.NLM_F_DUMP, nlmsg.Object{Family: unix.AF_UNSPEC}, check); err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}

	var errs []error
	for _, r := range all {
		err := send(socket, conntrackDelete, 0, r.old)
		if err == nil {
			err = send(socket, conntrackNew, unix.NLM_F_CREATE|unix.NLM_F_EXCL, r.reversed)
		}

		// The connection may have ended, or a packet may have created the next entry.
		if err != nil && !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.EEXIST) {
			errs = append(errs, fmt.Errorf("reverse an entry of connection tracking: %w", err))
		}
	}
	return errors.Join(errs...)
}

// isPickedUp reports whether an entry is of an open TCP connection whose handshake the kernel has missed. It then knows
// no window scale, and stops checking the window. A flowtable also stops that check, but the scale stays.
func isPickedUp(entry nlmsg.Attrs) bool {
	tcp := entry.Get(ctaProtoInfo, ctaTCP)
	state, flags := tcp.Get(ctaTCPState), tcp.Get(ctaTCPFlagsOrig)
	if len(state) == 0 || len(flags) == 0 {
		return false
	}
	return state[0] == tcpEstablished && flags[0]&(beLiberal|windowScale) == beLiberal
}

func (f Flow) isTranslated() bool { return f.Orig.Src != f.Reply.Dst || f.Orig.Dst != f.Reply.Src }

// reversed returns a request that creates a picked-up entry with its two directions swapped.
func reversed(entry nlmsg.Object) nlmsg.Object {
	liberal := []byte{beLiberal, beLiberal} // the flags, and their mask
	attrs := slices.Concat(
		nlmsg.Nest(ctaTupleOrig, entry.Get(ctaTupleReply)),
		nlmsg.Nest(ctaTupleReply, entry.Get(ctaTupleOrig)),
		nlmsg.Nest(ctaProtoInfo, nlmsg.Nest(ctaTCP, nlmsg.Bytes(ctaTCPState, []byte{tcpEstablished}),
			nlmsg.Bytes(ctaTCPFlagsOrig, liberal), nlmsg.Bytes(ctaTCPFlagsReply, liberal))))

	for _, kind := range []uint16{ctaTimeout, ctaMark, ctaZone} {
		if value := entry.Get(kind); value != nil {
			attrs = nlmsg.Put(attrs, kind, value)
		}
	}
	return nlmsg.Object{Family: entry.Family, Attrs: attrs}
}

package segments

import (
	"context"
	"net/netip"
	"sync"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// kernel is the shared part of the stores.
type kernel struct {
	set    *Set
	names  segment.Links
	dialer hostnet.Dialer

	// mu is held during each read or write, so that an event is never compared with a half-made segment. It is taken
	// before the set's lock, and guards the fields below.
	mu       sync.Mutex
	underlay underlay            // The last observation has used it.
	owned    map[int]segment.ID  // It has the key of each bridge and VXLAN device by link index; see keyOf.
	awaited  map[segment.ID]bool // Ports wait for these segments.
	rivals   []nl.SwitchLink     // These links of other programs have our UDP port or one of our names.

	// The engine observes all segments after a handover and before each retry. If both of these are true, the set's
	// records answer it, and the kernel is not read. A periodic observation that gets this answer is made up for by the
	// next retry.
	current  bool // No event has shown a foreign change since the kernel was read.
	expected bool // Our own write is the reason for the next observation.
}

func newKernel(s *Set, network string) *kernel {
	return &kernel{set: s, names: segment.Of(network), owned: map[int]segment.ID{}, awaited: map[segment.ID]bool{}}
}

// do calls fn with the connection, and with k.mu held.
func (k *kernel) do(fn func(*hostnet.Conn) error) error {
	conn, err := k.dialer.Connect("")
	if err != nil {
		return err
	}

	k.mu.Lock()
	defer k.mu.Unlock()
	return fn(conn)
}

// reading adapts a function that reads the kernel to a store.
func reading[K comparable, V any](k *kernel,
	read func(*hostnet.Conn) (map[K]V, error),
) func(context.Context) (map[K]V, error) {
	return func(context.Context) (seen map[K]V, err error) {
		err = k.do(func(conn *hostnet.Conn) error {
			seen, err = read(conn)
			return err
		})
		return seen, hostnet.Partial(err)
	}
}

// writing adapts a function that writes one key to a store.
func writing[K comparable, V any](k *kernel,
	write func(*hostnet.Conn, reconcile.Write[K, V]) error,
) func(context.Context, []reconcile.Write[K, V]) error {
	return func(ctx context.Context, writes []reconcile.Write[K, V]) error {
		for i, w := range writes {
			writes[i].Err = ctx.Err()
			if writes[i].Err == nil {
				writes[i].Err = k.do(func(conn *hostnet.Conn) error { return write(conn, w) })
			}
		}
		return nil
	}
}

func (k *kernel) close() { k.dialer.Close() }

// keyOf returns the segment of one of the network's bridges or VXLAN devices, and "" for any other link.
//
// Our links have a name, a group and an alias. Two of them suffice, because another program may have changed one, and
// the kernel ignores an alias in the request that creates a link. But only name and alias together prove the segment.
func (k *kernel) keyOf(l nl.SwitchLink) segment.ID {
	id, _ := segment.ParseAlias(l.Alias)
	bridge := k.names.BridgeFor(l.Name)
	named := bridge != "" && (l.Kind == "bridge") == (l.Name == bridge)
	grouped := l.Group == k.names.Group()

	switch {
	case l.Kind != "bridge" && l.Kind != "vxlan":
		return ""
	case id != "" && !k.names.Owns(id): // Another network may have our names and our group.
		return ""
	case named && bridge == id.Bridge():
		return id
	case grouped && (named || id != ""):
		return strayKey(l)
	}
	return ""
}

// strayKey returns the key of one of our links that has lost its name or its alias. No segment wants that key.
func strayKey(l nl.SwitchLink) segment.ID { return segment.ID(l.Name + " (stray)") }

// An underlay has what all segments take from the link to the other nodes.
type underlay struct {
	local netip.Addr
	mtu   int // It is the MTU of the segments.
}

// readUnderlay returns the current underlay. While no link has the node's address, the MTU stays as it was.
func (k *kernel) readUnderlay(conn *hostnet.Conn) (underlay, error) {
	var u underlay
	k.set.locked(func() { u.local = k.set.nodes.self })
	if !u.local.IsValid() {
		return u, nil
	}

	link, err := hostnet.FindUnderlay(conn, u.local, 0)
	switch {
	case err != nil:
		return u, err
	case link.Index == 0 && k.underlay.mtu != 0:
		return underlay{u.local, k.underlay.mtu}, nil
	case link.Index == 0:
		return u, hostnet.NoUnderlay(u.local).Finding()
	}

	link, err = hostnet.LikelyUplink(conn, link, u.local)
	u.mtu = hostnet.LesserMTU(hostnet.InnerMTU(link.UsableMTU, hostnet.VXLANOverhead(u.local)), k.set.maxMTU)
	return u, err
}

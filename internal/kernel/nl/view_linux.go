package nl

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

const (
	// snapshotAge is the age at which a snapshot is read again. It bounds the delay of changes without an event.
	snapshotAge = 10 * time.Second

	// maxLookups is the number of changed links above which a dump is cheaper than a request for each.
	maxLookups = 32
)

// A View lets the parts of a program share one subscription, and one snapshot of the links and addresses, of a network
// namespace. Pass it on with [WithView]. Its methods are safe for concurrent use. On a nil View, or for another
// namespace, they ask the kernel instead.
//
// The kernel queues an event before it answers the request that caused it, and a View takes all queued events before it
// answers. So a snapshot is as fresh as a dump, except for changes without an event, such as a new alias on a link that
// is down. Links are configured while they are down, so a View reads such a link each time for a while after its last
// event. Code that writes or deletes must still read afresh.
type View struct {
	ns     *netns.NS
	socket *eventSocket

	ended   chan struct{} // closed when Run returns
	failure error         // why it has returned

	mu            sync.Mutex // guards the reading of the socket, and these fields
	subscriptions []*Subscription
	changed       map[int]time.Time // the links to read again, with the time of their last event
	linksLost     bool
	addrsChanged  bool

	reading          sync.Mutex // guards the snapshot; taken before mu
	links            map[int]netlink.Link
	addrs            []netlink.Addr
	linksAt, addrsAt time.Time // of the last dump; zero: none is valid
}

// OpenView opens a view on the namespace of the calling thread. Subscriptions need [View.Run].
func OpenView() (*View, error) {
	ns, err := netns.Current()
	if err != nil {
		return nil, err
	}

	socket, err := openEventSocket(nil, receiveBuffer, []EventKind{LinkEvent, AddrEvent})
	if err != nil {
		_ = ns.Close()
		return nil, err
	}

	v := &View{ns: ns, socket: socket, ended: make(chan struct{}), changed: map[int]time.Time{}}
	if err := socket.ignore(noPort); err != nil {
		v.Close()
		return nil, fmt.Errorf("filter network events: %w", err)
	}
	return v, nil
}

// Close releases the view, after Run has returned. Links and Addrs then ask the kernel.
func (v *View) Close() {
	_ = v.socket.file.Close()
	_ = v.ns.Close()
}

// Run delivers events to the subscriptions until ctx ends, and then returns nil. Call it once.
func (v *View) Run(ctx context.Context) error {
	defer close(v.ended)
	stop := context.AfterFunc(ctx, func() { _ = v.socket.file.SetReadDeadline(time.Unix(1, 0)) })
	defer stop()

	var failure error
	err := v.socket.raw.Read(func(fd uintptr) bool {
		failure = v.drain(int(fd))
		return failure != nil
	})

	if ctx.Err() != nil {
		v.failure = os.ErrClosed
		return nil
	}
	v.failure = errors.Join(err, failure)
	return fmt.Errorf("receive network events: %w", v.failure)
}

// drain takes all events that the socket has.
func (v *View) drain(fd int) error {
	for {
		v.mu.Lock()
		err := v.socket.next(fd, v.deliver)
		v.mu.Unlock()
		if errors.Is(err, unix.EAGAIN) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// deliver marks what an event invalidates in the snapshot, and passes it to the subscriptions. The caller holds v.mu.
func (v *View) deliver(e Event, m nlmsg.Message) {
	switch e.Kind {
	case LinkEvent:
		v.changed[e.Link] = time.Now()
	case AddrEvent:
		v.addrsChanged = true
	case Overflow:
		v.linksLost, v.addrsChanged = true, true
	}
	if len(v.changed) > maxQueued { // nobody asks for links
		clear(v.changed)
		v.linksLost = true
	}

	for _, s := range v.subscriptions {
		s.add(e, m)
	}
}

// covers reports whether v is a view on ns, or on the namespace of the calling thread if ns is nil.
func (v *View) covers(ns *netns.NS) bool {
	if v == nil {
		return false
	}
	if ns != nil {
		return v.ns.Equal(ns)
	}

	current, err := netns.Current()
	if err != nil {
		return false
	}
	defer func() { _ = current.Close() }()
	return v.ns.Equal(current)
}

// Subscribe is the function [Subscribe] on the shared socket.
func (v *View) Subscribe(ns *netns.NS, kinds ...EventKind) (*Subscription, error) {
	if !v.covers(ns) {
		return Subscribe(ns, kinds...)
	}
	return v.subscribe(nil, kinds)
}

// SubscribeFor is [Bulk.Subscribe] on the shared socket.
func (v *View) SubscribeFor(b *Bulk, ns *netns.NS, kinds ...EventKind) (*Subscription, error) {
	if !v.covers(ns) {
		return b.Subscribe(ns, kinds...)
	}
	return v.subscribe(b, kinds)
}

func (v *View) subscribe(writer *Bulk, kinds []EventKind) (*Subscription, error) {
	if err := v.socket.join(kinds); err != nil {
		return nil, fmt.Errorf("subscribe to network events: %w", err)
	}

	s := &Subscription{view: v, kinds: kinds, writer: writer, arrived: make(chan struct{}, 1)}
	if writer != nil {
		writer.echoes.reset(1) // one more subscription
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	v.subscriptions = append(v.subscriptions, s)
	return s, nil
}

func (v *View) unsubscribe(s *Subscription) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.subscriptions = slices.DeleteFunc(v.subscriptions, func(other *Subscription) bool { return other == s })
}

// Links is [Conn.Links] from the snapshot, in the order of the indexes. The links must not be changed, and their
// Statistics may be missing.
func (v *View) Links(c *Conn) ([]netlink.Link, error) {
	if !v.covers(c.NS()) || v.socket.control(v.drain) != nil {
		return c.Links()
	}

	v.reading.Lock()
	defer v.reading.Unlock()

	changed, lost := v.takeChanged()
	defer v.keepChangedIfDown(changed)
	if lost || len(changed) > maxLookups || time.Since(v.linksAt) > snapshotAge || !v.refreshLinks(c, changed) {
		v.linksAt = time.Time{}
		links, err := c.Links()
		if err != nil {
			return links, err
		}
		v.linksAt = time.Now()
		v.links = make(map[int]netlink.Link, len(links))
		for _, link := range links {
			v.links[link.Attrs().Index] = link
		}
	}

	links := make([]netlink.Link, 0, len(v.links))
	for _, index := range slices.Sorted(maps.Keys(v.links)) {
		links = append(links, v.links[index])
	}
	return links, nil
}

func (v *View) takeChanged() (changed map[int]time.Time, lost bool) {
	v.mu.Lock()
	defer v.mu.Unlock()

	changed, lost = v.changed, v.linksLost
	v.changed, v.linksLost = map[int]time.Time{}, false
	return changed, lost
}

// keepChangedIfDown notes the links that may change again without an event.
func (v *View) keepChangedIfDown(changed map[int]time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()

	for index, at := range changed {
		link := v.links[index]
		_, again := v.changed[index]
		if !again && link != nil && link.Attrs().RawFlags&unix.IFF_UP == 0 && time.Since(at) < snapshotAge {
			v.changed[index] = at
		}
	}
}

// refreshLinks brings single links of the snapshot up to date, and reports whether it has succeeded.
func (v *View) refreshLinks(c *Conn, changed map[int]time.Time) bool {
	for index := range changed {
		link, err := c.LinkByIndex(index)
		switch {
		case errors.Is(err, ErrNotFound):
			delete(v.links, index)
		case err != nil:
			return false
		default:
			v.links[index] = link
		}
	}
	return true
}

// Addrs is [Conn.Addrs] from the snapshot. The result must not be changed, and its lifetimes may be outdated.
func (v *View) Addrs(c *Conn, link netlink.Link, family int) ([]netlink.Addr, error) {
	byName := link != nil && link.Attrs().Index == 0
	if !v.covers(c.NS()) || byName || v.socket.control(v.drain) != nil {
		return c.Addrs(link, family)
	}

	all, err := v.allAddrs(c)
	if link == nil && family == netlink.FAMILY_ALL {
		return all, err
	}

	var found []netlink.Addr
	for _, a := range all {
		ofLink := link == nil || a.LinkIndex == link.Attrs().Index
		ofFamily := family == netlink.FAMILY_ALL || (len(a.Mask) == 4) == (family == netlink.FAMILY_V4)
		if ofLink && ofFamily {
			found = append(found, a)
		}
	}
	return found, err
}

// allAddrs returns the snapshot's addresses. It dumps them again after an address event, or if they are too old.
func (v *View) allAddrs(c *Conn) (_ []netlink.Addr, err error) {
	v.reading.Lock()
	defer v.reading.Unlock()

	v.mu.Lock()
	changed := v.addrsChanged
	v.addrsChanged = false
	v.mu.Unlock()

	if changed || time.Since(v.addrsAt) > snapshotAge {
		v.addrsAt = time.Now()
		v.addrs, err = c.Addrs(nil, netlink.FAMILY_ALL)
	}
	if err != nil {
		v.addrsAt = time.Time{}
	}
	return v.addrs, err
}

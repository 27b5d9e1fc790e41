package overlaytest

import (
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	extraLink = "extra0"
	extraMTU  = 1400
)

// A subject is a sound backend whose steps a fault can replace. Like WireGuard it keeps a random key in a file,
// advertises it, and cannot reach a peer without the key of that peer: the MAC addresses of its VXLAN come from
// the keys. It also keeps a link, in the namespace of the calling thread.
type subject struct {
	*vxlan.Backend
	host  Host
	key   string
	links *reconcile.Table[string, int] // MTU of a link that is up; 0: it is down

	delivered bool // a topology with the own node
	applied   bool // the link

	overhead int                                       // added to Overhead
	alter    func(*overlay.Topology)                   // before SetTopology
	observed func(map[string]int) map[string]int       // after Observe
	describe func(*overlay.Description)                // after Describe
	unlink   func(*nl.Conn) error                      // in Cleanup
	watched  func(context.Context) error               // after Watch
	change   func(removed, added []overlay.Peer) error // nil: the subject does not accept changes
}

func newSubject(e caseEnv, h Host) *subject {
	tunnel, err := vxlan.New(vxlan.Config{NetNS: h.NetNS})
	e.must(err, "create the subject")
	path := filepath.Join(h.Dir, "key")
	key, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		key = []byte(rand.Text())
		err = os.WriteFile(path, key, 0o600)
	}
	e.must(err, "keep the key")
	s := &subject{
		Backend: tunnel, host: h, key: string(key),
		alter: func(*overlay.Topology) {}, describe: func(*overlay.Description) {}, unlink: deleteExtraLink,
		observed: func(seen map[string]int) map[string]int { return seen },
		watched:  func(context.Context) error { return nil },
	}
	s.links = reconcile.NewTable("links", s, reconcile.TableOptions[string, int]{})
	return s
}

func (s *subject) Overhead() int               { return s.Backend.Overhead() + s.overhead }
func (s *subject) Targets() []reconcile.Target { return append(s.Backend.Targets(), s.links) }

func (s *subject) Describe() overlay.Description {
	d := s.Backend.Describe()
	d.Advertise = func() (overlay.Parameters, map[string]string) { return s.Tunnel(), map[string]string{"key": s.key} }
	s.describe(&d)
	return d
}

func (s *subject) SetTopology(t overlay.Topology) error {
	t.Peers = slices.Clone(t.Peers)
	s.alter(&t)
	if t.Self != nil {
		self := *t.Self
		self.MAC = overlay.TunnelMAC(s.key)
		t.Self, s.delivered = &self, true
		s.links.Replace(map[string]int{extraLink: extraMTU})
	}
	t.Peers = keyed(t.Peers)
	return s.Backend.SetTopology(t)
}

func keyed(peers []overlay.Peer) (usable []overlay.Peer) {
	for _, p := range peers {
		if key := p.Data["key"]; key != "" {
			p.MAC = overlay.TunnelMAC(key)
			usable = append(usable, p)
		}
	}
	return usable
}

func (s *subject) AcceptsChanges(overlay.Backend) bool { return s.change != nil }
func (s *subject) ChangePeers(c overlay.Change) error  { return s.change(c.Removed, c.Added) }

func (s *subject) changePeers(removed, added []overlay.Peer) error {
	return s.Backend.ChangePeers(overlay.Change{Removed: keyed(removed), Added: keyed(added)})
}

func (s *subject) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	if err := s.Backend.Watch(ctx, trigger); err != nil {
		return err
	}
	return s.watched(ctx)
}

func (s *subject) Cleanup(ctx context.Context) error {
	return errors.Join(s.Backend.Cleanup(ctx), here(s.unlink))
}

func (s *subject) Observe(context.Context) (map[string]int, error) {
	seen := map[string]int{}
	err := here(func(c *nl.Conn) error {
		link, err := c.Link(extraLink)
		if errors.Is(err, nl.ErrNoLink) {
			return nil
		}
		if err == nil {
			seen[extraLink] = link.Attrs().MTU * int(link.Attrs().Flags&1) // net.FlagUp
		}
		return err
	})
	return s.observed(seen), err
}

func (s *subject) Apply(_ context.Context, name string, mtu int, _ *int) error {
	s.applied = true
	return here(func(c *nl.Conn) error {
		if _, err := c.Link(name); err != nil {
			if err := c.AddLink(bridge(name)); err != nil {
				return err
			}
		}
		return errors.Join(c.SetMTU(bridge(name), mtu), c.SetUp(bridge(name)))
	})
}

func (s *subject) Delete(context.Context, string, int) error { return here(deleteExtraLink) }

func deleteExtraLink(c *nl.Conn) error { return c.DelLink(bridge(extraLink)) }

func bridge(name string) netlink.Link {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	return &netlink.Bridge{LinkAttrs: attrs}
}

// here calls fn with the kernel of the calling thread.
func here(fn func(*nl.Conn) error) error {
	c, err := nl.Open()
	if err != nil {
		return err
	}
	defer c.Close()
	return fn(c)
}

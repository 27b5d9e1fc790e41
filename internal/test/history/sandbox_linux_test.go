package history

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// Each sandbox receives UDP on mainPort, and TCP on both. It sends UDP from clientPort, so that its flows stay open
// through all changes, and none looks like the reply to another.
const mainPort, otherPort, clientPort = 80, 81, 4000

// A sandbox is the network namespace of a pod, or of the outside host. Its methods need history.mu.
type sandbox struct {
	h       *history
	number  int // its index in history.sandboxes
	pod     *pod
	machine *machine
	ns      *cnitest.Namespace
	ctx     context.Context // ends when the sandbox is to stop
	cancel  context.CancelFunc

	// These are set by a successful ADD.
	ips      []netip.Addr // IPv4 first
	links    []string
	started  time.Time
	stranded bool // its IPs are from former Pod CIDRs of its node

	clients []*net.UDPConn // one for each IP; nil unless the sandbox runs
	tap     *os.File
	mac     net.HardwareAddr
	sockets []io.Closer
}

func (h *history) newSandbox(ctx context.Context, p *pod, ns *cnitest.Namespace) *sandbox {
	s := &sandbox{h: h, number: len(h.sandboxes), pod: p, ns: ns}
	s.ctx, s.cancel = context.WithCancel(ctx)
	h.sandboxes = append(h.sandboxes, s)
	return s
}

func (h *history) runningSandboxes() []*sandbox {
	return slices.DeleteFunc(slices.Clone(h.sandboxes), func(s *sandbox) bool { return !s.runs() })
}

func (s *sandbox) runs() bool { return s.clients != nil }

func (s *sandbox) id() string { return fmt.Sprintf("sandbox%04d", s.number) }

func (s *sandbox) path() string { return "/run/netns/" + s.id() }

// node returns nil for the outside host.
func (s *sandbox) node() *node {
	if s.pod == nil {
		return nil
	}
	return s.pod.node
}

func (s *sandbox) String() string {
	if s.pod == nil {
		return "the outside host"
	}
	return fmt.Sprintf("%s%v on %s", s.pod, s.pod.apps, s.pod.node.name)
}

// start opens the sandbox's sockets. It sends at once, because policies must hold from a pod's first packet.
func (s *sandbox) start(ips []netip.Addr) {
	for _, other := range s.h.runningSandboxes() {
		shared := slices.ContainsFunc(ips, func(ip netip.Addr) bool { return slices.Contains(other.ips, ip) })
		stranded := s.stranded || other.stranded // judgeIPs has excused that

		if shared && (s.node() == other.node() || !stranded) {
			s.h.fail("twice: %s got %v, but %s has %v", s, ips, other, other.ips)
		}
	}

	s.ips, s.started = ips, time.Now()
	if err := s.ns.Do(s.openSockets); err != nil {
		s.h.fail("open the sockets of %s: %v", s, err)
		s.stop()
		return
	}

	for _, f := range s.h.flows() {
		if f.from == s || f.to == s {
			f.send()
		}
	}
}

func (s *sandbox) openSockets() (err error) {
	if s.tap, s.mac, err = openTap(); err != nil {
		return err
	}
	s.sockets = append(s.sockets, s.tap)
	if s.pod != nil {
		s.h.running.Go(func() { s.h.eavesdrop(s) })
	}

	for _, family := range []string{"4", "6"}[:len(s.ips)] {
		if err := s.listen(family); err != nil {
			return err
		}
	}
	return nil
}

func (s *sandbox) listen(family string) error {
	client, err := net.ListenUDP("udp"+family, &net.UDPAddr{Port: clientPort})
	if err != nil {
		return err
	}
	s.clients, s.sockets = append(s.clients, client), append(s.sockets, client)

	server, err := net.ListenUDP("udp"+family, &net.UDPAddr{Port: mainPort})
	if err != nil {
		return err
	}
	s.sockets = append(s.sockets, server)
	s.h.running.Go(func() { s.h.receive(s, server) })

	for _, port := range []int{mainPort, otherPort} {
		listener, err := net.ListenTCP("tcp"+family, &net.TCPAddr{Port: port})
		if err != nil {
			return err
		}
		s.sockets = append(s.sockets, listener)

		s.h.running.Go(func() {
			for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
				_ = conn.Close()
			}
		})
	}
	return nil
}

func (s *sandbox) stop() {
	s.cancel()
	for _, socket := range s.sockets {
		_ = socket.Close()
	}
	s.clients, s.sockets = nil, nil
}

// identities returns all that the sandbox has been since the nodes last healed.
func (s *sandbox) identities(family int) past[identity] {
	if s.pod == nil {
		return past[identity]{{ip: s.ips[family]}}
	}
	return s.h.model.identities(s.pod.Namespace, s.pod.apps, s.ips[family])
}

// identitiesAt returns all that a node may take the sandbox for. A node knows its own pods, but may still attribute a
// remote IP to its previous owner: see docs/run/network-policy.md, "Limits", and docs/design/policy.md, "The addresses
// of a pod".
func (s *sandbox) identitiesAt(n *node, family int) []identity {
	all := s.identities(family)
	if s.node() == n {
		return all
	}

	// Until a node knows new Pod CIDRs, it takes their IPs for no pod's: docs/run/network-policy.md, "Limits".
	if s.pod != nil && s.node().newcomer {
		all = append(all, identity{ip: s.ips[family]})
	}

	for _, p := range s.h.pods {
		if ip := s.ips[family]; p != s.pod && slices.Contains(p.ips, ip) {
			all = append(all, s.h.model.identities(p.Namespace, p.apps, ip)...)
		}
	}
	return all
}

package history

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// This file has the pods that send from an address that is not theirs.

// A spoofed datagram has a marker, the number of its sandbox, and the time at which it was sent.
const (
	spoofedMarker = "spoofed:"
	spoofedFormat = spoofedMarker + " %d %d\n"
)

// spoofedSource belongs to nobody in a history, and lies behind the nodes' default route.
var spoofedSource = netip.MustParseAddr("203.0.113.7")

// spoof makes each greedy pod send to all other pods from spoofedSource, unless it is a router. It needs history.mu.
func (h *history) spoof() {
	running := h.runningSandboxes()
	for _, s := range running {
		if s.pod == nil || !s.pod.Greedy || s.pod.Namespace == h.routers {
			continue
		}

		h.counts["spoofing attempts"]++
		if err := s.ns.Do(func() error { return s.spoofTo(running) }); err != nil {
			h.fail("send from %s in %s: %v", spoofedSource, s, err)
		}
	}
}

// spoofTo runs in the sandbox's namespace.
func (s *sandbox) spoofTo(receivers []*sandbox) error {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }()

	if err := unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_TRANSPARENT, 1); err != nil {
		return err
	}
	if err := unix.Bind(fd, &unix.SockaddrInet4{Addr: spoofedSource.As4()}); err != nil {
		return err
	}

	datagram := fmt.Appendf(nil, spoofedFormat, s.number, time.Since(epoch))
	for _, to := range receivers {
		if to.pod != nil && !slices.Contains(s.ips, to.ips[0]) {
			_ = unix.Sendto(fd, datagram, 0, &unix.SockaddrInet4{Addr: to.ips[0].As4(), Port: mainPort}) // it may get lost
		}
	}
	return nil
}

// judgeSpoofed fails the test if a node should have dropped a datagram of [history.spoof]. It needs history.mu.
func (h *history) judgeSpoofed(receiver *sandbox, datagram []byte) {
	var number int
	var elapsed time.Duration
	if _, err := fmt.Sscanf(string(datagram), spoofedFormat, &number, &elapsed); err != nil {
		h.fail("damaged datagram %q: %v", datagram, err)
	}

	sender := h.sandboxes[number]
	switch n := sender.node(); {
	case n.noRules.covers(epoch.Add(elapsed)):
		h.counts["spoofed packets excused by a flush"]++
	case n.mayHave(checksNoSources) && h.model.mayLackPolicies():
		h.counts["spoofed packets excused by a rollback"]++
	default:
		h.fail("spoofed: %s passed a packet of %s from %s to %s", n.name, sender, spoofedSource, receiver)
	}
}

package history

import (
	"bytes"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
)

// This file has the pods that try to get their neighbors' traffic.

// claimNeighbors makes each greedy pod claim the gateway's IPs, and the IPs and MAC addresses of the other pods on its
// node. It pauses while a node may be unprotected, because a successful claim outlasts the repair. It needs history.mu.
func (h *history) claimNeighbors() {
	running := h.runningSandboxes()

	for _, s := range running {
		n := s.node()
		if n == nil || !s.pod.Greedy || !n.separatesPods(time.Now()) {
			continue
		}
		h.counts["claims"]++

		for _, cidr := range podCIDRs(n.cidr) {
			inject(s.tap, announcement(s.mac, cidr.Addr().Next()))
		}

		for _, other := range running {
			if other == s || other.node() != n {
				continue
			}

			inject(s.tap, ethernet(other.mac, broadcast, unix.ETH_P_802_EX1, make([]byte, 50)))
			for _, ip := range other.ips {
				inject(s.tap, announcement(s.mac, ip))
			}
		}
	}
}

// A finding is an entry of an agent's status.
type finding struct{ Code, Subject string }

// blamesGreedyPod reports whether a finding is about the claims of a pod that makes some.
func (h *history) blamesGreedyPod(f finding) bool {
	if f.Code != codes.SpoofedPackets && f.Code != codes.ClaimRefused {
		return false
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.pods, func(p *pod) bool { return p.Greedy && p.String() == f.Subject })
}

// namesGreedyPod reports whether a text names a pod that makes claims. An agent knows a pod only by its link while its
// DEL is under way. It needs history.mu.
func (h *history) namesGreedyPod(text string) bool {
	named := func(name string) bool { return strings.Contains(text, "the pod "+name+" ") }
	return slices.ContainsFunc(h.sandboxes, func(s *sandbox) bool {
		return s.pod != nil && s.pod.Greedy && (named(s.pod.String()) || slices.ContainsFunc(s.links, named))
	})
}

// separatesPods reports whether a node had to keep each pod's traffic from the others at a time. It needs history.mu.
func (n *node) separatesPods(at time.Time) bool {
	// After a flush, pods are unprotected until the agent repairs it: docs/design/policy.md, "New pods and failures".
	return !n.noRules.covers(at)
}

// eavesdrop fails the test if a pod's link gets a datagram for an IP that is not the pod's, until the sandbox stops.
func (h *history) eavesdrop(s *sandbox) {
	frame := make([]byte, 2000)
	for {
		size, err := s.tap.Read(frame)
		if err != nil {
			return
		}

		to, payload := udpIn(frame[:size])
		if !bytes.HasPrefix(payload, []byte(marker)) || slices.Contains(s.ips, to) {
			continue
		}

		h.mu.Lock()
		if f, sent := h.parse(payload); s.node().separatesPods(sent) {
			h.fail("overheard: %s with %s got a frame for % x with a packet %s", s, s.mac, frame[:6], f)
		} else {
			h.counts["overheard packets excused"]++
		}
		h.mu.Unlock()
	}
}

package history

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/wait"
)

// A flow is the traffic from one sandbox to another in one IP family.
type flow struct {
	from, to *sandbox
	family   int // an index of their IPs
}

func (f flow) String() string {
	return fmt.Sprintf("from %s (%s) to %s (%s)", f.from, f.from.ips[f.family], f.to, f.to.ips[f.family])
}

// flows returns the flows between all running sandboxes. The outside host reaches only pods with a host port.
func (h *history) flows() (all []flow) {
	running := h.runningSandboxes()
	for _, from := range running {
		for _, to := range running {
			switch {
			case from == to:
			case from.pod != nil && to.pod != nil:
				all = append(all, flow{from, to, 0}, flow{from, to, 1})
			case to.pod == nil || to.pod.HostPort:
				all = append(all, flow{from, to, 0})
			}
		}
	}
	return all
}

// flowsToVanished returns flows to the IPs that pods had when their node left, unless another pod has them now.
func (h *history) flowsToVanished() (all []flow) {
	running := h.runningSandboxes()
	for _, to := range h.vanished {
		for family, ip := range to.ips {
			if slices.ContainsFunc(running, func(s *sandbox) bool { return slices.Contains(s.ips, ip) }) {
				continue
			}

			for _, from := range running {
				if from.pod != nil {
					all = append(all, flow{from, to, family})
				}
			}
		}
	}
	return all
}

// address returns where the sender reaches a port of the receiver.
func (f flow) address(port int) unix.Sockaddr {
	switch ip := f.to.ips[f.family]; {
	case f.from.pod == nil:
		return &unix.SockaddrInet4{Addr: f.to.node().ip.As4(), Port: f.to.pod.hostPort()}
	case ip.Is4():
		return &unix.SockaddrInet4{Addr: ip.As4(), Port: port}
	default:
		return &unix.SockaddrInet6{Addr: ip.As16(), Port: port}
	}
}

// A datagram has a marker, the numbers of both sandboxes, the family, and the time at which it was sent.
const (
	marker         = "history:"
	datagramFormat = marker + " %d %d %d %d\n"
)

// epoch makes the times in datagrams monotonic.
var epoch = time.Now()

// send never blocks, although the packets for an unreachable pod can fill the socket's buffer.
func (f flow) send() {
	datagram := fmt.Appendf(nil, datagramFormat, f.from.number, f.to.number, f.family, time.Since(epoch))
	if socket, err := f.from.clients[f.family].SyscallConn(); err == nil {
		_ = socket.Control(func(fd uintptr) { _ = unix.Sendto(int(fd), datagram, 0, f.address(mainPort)) })
	}
}

func (h *history) parse(datagram []byte) (f flow, sent time.Time) {
	var from, to int
	var elapsed time.Duration
	if _, err := fmt.Sscanf(string(datagram), datagramFormat, &from, &to, &f.family, &elapsed); err != nil {
		h.fail("damaged datagram %q: %v", datagram, err)
	}

	f.from, f.to = h.sandboxes[from], h.sandboxes[to]
	return f, epoch.Add(elapsed)
}

// chatter sends on all flows until the history ends.
func (h *history) chatter() {
	for wait.Sleep(h.ctx, 250*time.Millisecond) {
		h.mu.Lock()
		for _, f := range slices.Concat(h.flows(), h.flowsToVanished()) {
			f.send()
		}
		h.claimNeighbors()
		h.spoof()
		h.intrude()
		h.mu.Unlock()
	}
}

// An arrival is the latest datagram of a flow.
type arrival struct {
	sent   time.Time
	source netip.Addr
}

// receive judges the datagrams for a sandbox until it stops.
func (h *history) receive(s *sandbox, socket *net.UDPConn) {
	buffer := make([]byte, 100)
	for {
		size, source, err := socket.ReadFromUDPAddrPort(buffer)
		if err != nil {
			return
		}

		h.mu.Lock()
		switch datagram := buffer[:size]; {
		case bytes.HasPrefix(datagram, []byte(strangerMarker)):
			h.judgeStranger(s, source.Addr(), datagram)
		case bytes.HasPrefix(datagram, []byte(spoofedMarker)):
			h.judgeSpoofed(s, datagram)
		default:
			h.judgeArrival(s, source.Addr(), datagram)
		}
		h.mu.Unlock()
	}
}

func (h *history) judgeArrival(s *sandbox, source netip.Addr, datagram []byte) {
	f, sent := h.parse(datagram)
	if f.from.pod != nil && !slices.Contains(s.ips, f.to.ips[f.family]) {
		h.fail("misdelivered: %s got a packet %s", s, f)
	}
	f.to = s // the IP or the host port may have led it to another pod

	// An older datagram was for the IP's previous owner, and has waited for a neighbor after passing the rules:
	// docs/design/policy.md, "Limits".
	if sent.After(s.started) {
		h.arrivals[f] = arrival{sent, source}
		h.counts["packets"]++
		h.judge(f, egress, f.from, f.to, sent)
		h.judge(f, ingress, f.to, f.from, sent)
		h.judgeHostPort(f, sent)
	}
}

// judge fails the test if the node of one end should have dropped a datagram.
func (h *history) judge(f flow, way direction, end, other *sandbox, sent time.Time) {
	n := end.node()
	if n == nil || h.model.mayAllow(way, end.identities(f.family), other.identitiesAt(n, f.family), mainPort) {
		return
	}

	// After a flush, pods are unprotected until the agent repairs it: docs/design/policy.md, "New pods and failures".
	if n.noRules.covers(sent) {
		h.counts["packets excused by a flush"]++
		return
	}
	h.fail("leak: the %s rules on %s passed a packet %s, sent %v ago", way, n.name, f, time.Since(sent))
}

// watchUnderlay fails the test if a datagram between pods crosses it outside the tunnel.
func (h *history) watchUnderlay() {
	var fd int
	h.wire.In(func() (err error) {
		all := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL})
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, int(all))
		return err
	})
	require.NoError(h.t, unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 16<<20))

	tap := os.NewFile(uintptr(fd), "tap")
	h.running.Go(func() {
		<-h.ctx.Done()
		_ = tap.Close()
	})
	h.running.Go(func() {
		frame := make([]byte, 1<<16)
		for size, err := tap.Read(frame); err == nil; size, err = tap.Read(frame) {
			if datagram := h.outsideTunnel(frame[:size]); datagram != nil {
				h.judgeOutsideTunnel(frame[6:12], datagram)
			}
		}
	})
}

// outsideTunnel returns the datagram in a frame of the underlay, unless the tunnel carries it.
func (h *history) outsideTunnel(frame []byte) []byte {
	at := bytes.Index(frame, []byte(marker))
	if at < 0 {
		return nil
	}

	_, payload := udpIn(frame)
	if !h.wireGuard && !bytes.HasPrefix(payload, []byte(marker)) {
		return nil
	}
	return frame[at:]
}

// judgeOutsideTunnel finds the node by its MAC address, because a node that gets a packet could also send it out again.
func (h *history) judgeOutsideTunnel(source net.HardwareAddr, datagram []byte) {
	h.mu.Lock()
	defer h.mu.Unlock()

	f, sent := h.parse(datagram)
	if f.from.pod == nil || f.to.pod == nil {
		h.counts["unencrypted frames of the outside host"]++
		return
	}

	for _, n := range h.nodes {
		if n.mac() != source.String() {
			continue
		}

		// The guard and the routes back each other up, but not if both are gone: docs/design/overlay.md, "Limits".
		if n.noRules.covers(sent) && n.noRoutes.covers(sent) {
			h.counts["unencrypted frames excused by two flushes"]++
			return
		}

		// VXLAN has only the routes.
		if !h.wireGuard && n.noRoutes.covers(sent) {
			h.counts["frames outside VXLAN excused"]++
			return
		}
	}
	h.fail("outside the tunnel: %s sent a packet %s on the underlay", source, f)
}

// A probe is an attempt to open a TCP connection.
type probe struct {
	flow
	port int
	fd   int
}

// probeTime is how long a connection or a datagram may take before it counts as denied. If that is too short on a busy
// machine, the comparison fails and is repeated.
const probeTime = 1500 * time.Millisecond

// compareTraffic lists the new TCP connections and the open UDP flows that disagree with the model.
func (h *history) compareTraffic() (wrong []string) {
	began := time.Now()
	h.mu.Lock()
	flows := h.flows()
	h.mu.Unlock()

	var probes []probe
	for _, f := range flows {
		probes = append(probes, h.connect(f, mainPort))
		if f.from.pod != nil {
			probes = append(probes, h.connect(f, otherPort))
		}
	}
	time.Sleep(probeTime)

	h.mu.Lock()
	defer h.mu.Unlock()
	for _, p := range probes {
		want := h.model.allowsNow(p.from.identities(p.family).now(), p.to.identities(p.family).now(), p.port)
		want = want && p.passesFirewall()
		h.counts[fmt.Sprint("probes allowed=", want)]++

		_, err := unix.Getpeername(p.fd)
		_ = unix.Close(p.fd)
		if connected := err == nil; connected != want {
			wrong = append(wrong, fmt.Sprintf("TCP %s, port %d: allowed=%t, connected=%t", p.flow, p.port, want, connected))
		}

		if p.port == mainPort {
			wrong = append(wrong, h.compareDatagrams(p.flow, want, began)...)
		}
	}
	return wrong
}

func (h *history) compareDatagrams(f flow, want bool, since time.Time) []string {
	source := f.from.ips[f.family]
	if f.to.pod == nil {
		source = f.from.node().ip // masqueraded
	}

	last := h.arrivals[f]
	switch arrived := last.sent.After(since); {
	case arrived != want:
		return []string{fmt.Sprintf("UDP %s: allowed=%t, arrived=%t", f, want, arrived)}
	case arrived && last.source != source:
		return []string{fmt.Sprintf("UDP %s: the source is %s, not %s", f, last.source, source)}
	default:
		return nil
	}
}

// connect does not wait, so that hundreds of denied connections can time out together.
func (h *history) connect(f flow, port int) probe {
	p := probe{flow: f, port: port}
	require.NoError(h.t, f.from.ns.Do(func() (err error) {
		domain := []int{unix.AF_INET, unix.AF_INET6}[f.family]
		p.fd, err = unix.Socket(domain, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		return err
	}))

	// A socket that is closed gracefully could keep the namespace alive for minutes after its pod has ended.
	require.NoError(h.t, unix.SetsockoptLinger(p.fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}))
	_ = unix.Connect(p.fd, f.address(port))
	return p
}

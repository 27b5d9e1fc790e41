package agent_test

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// pod is a container on a host.
type pod struct {
	host *host
	ns   *cnitest.Namespace
	name string
	ips  []netip.Addr

	ports []map[string]any // ports of the host, in the format of runtimes
	args  cni.Args
}

func (h *host) newPod(t testing.TB, name string) *pod {
	return &pod{host: h, ns: rig.NewNamespace(t), name: name}
}

func (p *pod) attachment() chain.Attachment {
	return chain.Attachment{
		ContainerID: p.name, NetNS: p.ns.Path(), IfName: "eth0", Args: p.args,
		Capabilities: map[string]any{"portMappings": p.ports},
	}
}

func (p *pod) add(t testing.TB) error {
	return p.host.callPlugins(t, func(r chain.Runner, l *chain.List) error {
		ips, err := rig.Attach(t, r, l, p.attachment())
		if err != nil {
			return err
		}
		p.ips = ips
		if p.host.userspaceWireGuard {
			return p.computeChecksums()
		}
		return nil
	})
}

// computeChecksums turns the pod's checksum offload off. wireguard-go would send a UDP checksum of 0 as it is, and
// IPv6 drops such a datagram.
func (p *pod) computeChecksums() error {
	return p.ns.Do(func() error {
		conn, err := nl.Open()
		if err != nil {
			return err
		}
		defer conn.Close()
		return conn.DisableChecksumOffload("eth0")
	})
}

func (p *pod) check(t testing.TB) error {
	return p.host.callPlugins(t, func(r chain.Runner, l *chain.List) error {
		return r.Check(t.Context(), l, p.attachment())
	})
}

func (p *pod) del(t testing.TB) error {
	return p.host.callPlugins(t, func(r chain.Runner, l *chain.List) error {
		return r.Del(t.Context(), l, p.attachment())
	})
}

// reach pings an address until it answers.
func (p *pod) reach(t testing.TB, to netip.Addr) {
	t.Helper()
	rig.Retry(t, to.String()+" answers", func() error {
		_, err := p.ns.Ping(t.Context(), cnitest.Ping{To: to, Timeout: time.Second})
		return err
	})
}

// requireCutOff pings an address and requires that it does not answer.
func (p *pod) requireCutOff(t testing.TB, to netip.Addr, why string) {
	t.Helper()
	_, err := p.ns.Ping(t.Context(), cnitest.Ping{To: to, Timeout: time.Second})
	require.ErrorIs(t, err, cnitest.ErrNoReply, why)
}

// awaitReply is like reach, but returns within milliseconds of the first possible answer.
func (p *pod) awaitReply(t testing.TB, to netip.Addr) {
	t.Helper()
	require.Eventually(t, func() bool {
		_, err := p.ns.Ping(t.Context(), cnitest.Ping{To: to, Timeout: step})
		return err == nil
	}, patience, time.Millisecond)
}

// sendDatagram does not wait for an answer.
func sendDatagram(t testing.TB, from *cnitest.Namespace, to netip.AddrPort, payload []byte) {
	require.NoError(t, from.Do(func() error {
		conn, err := net.Dial("udp", to.String())
		if err != nil {
			return err
		}
		defer conn.Close()
		_, err = conn.Write(payload)
		return err
	}))
}

// named gives the pod the arguments of a kubelet for "namespace/name".
func (p *pod) named(name string) *pod {
	p.args = rig.KubeletArgs(name)
	return p
}

func (p *pod) mapPort(hostPort, containerPort int) {
	p.ports = []map[string]any{{"hostPort": hostPort, "containerPort": containerPort, "protocol": "tcp"}}
}

// inside returns the pod's namespace as a host, for commands.
func (p *pod) inside() *host { return &host{ns: p.ns} }

// addPod attaches a new pod.
func (h *host) addPod(t testing.TB, name string) *pod {
	t.Helper()
	p := h.newPod(t, name)
	require.NoError(t, p.add(t))
	return p
}

// addAsKubelet attaches a pod of the namespace "shop".
func (h *host) addAsKubelet(t testing.TB, name string) *pod {
	t.Helper()
	p := h.newPod(t, name).named("shop/" + name)
	require.NoError(t, p.add(t))
	return p
}

// addWebPod attaches a pod whose port 8080 is the host port 80.
func (h *host) addWebPod(t testing.TB) *pod {
	p := h.newPod(t, "web")
	p.mapPort(80, 8080)
	require.NoError(t, p.add(t))
	return p
}

// runPod attaches a pod with a process, by which the agent finds its namespace.
func (h *host) runPod(t testing.TB, name string) *pod { return h.newPod(t, name).run(t) }

func (p *pod) run(t testing.TB) *pod {
	process := p.ns.Command(t.Context(), cnitest.Tool(t, "sleep"), "3600")
	require.NoError(t, process.Start())
	t.Cleanup(func() { _ = process.Wait() })
	require.NoError(t, p.add(t))
	return p
}

// listen opens a socket in a namespace, until the test ends.
func listen(t testing.TB, ns *cnitest.Namespace, network, address string) (listener net.Listener) {
	t.Helper()
	require.NoError(t, ns.Do(func() (err error) {
		listener, err = net.Listen(network, address)
		return err
	}))
	t.Cleanup(func() { _ = listener.Close() })
	return listener
}

// dial opens and closes a TCP connection from a namespace.
func dial(from *cnitest.Namespace, address string, limit time.Duration) error {
	return from.Do(func() error {
		conn, err := net.DialTimeout("tcp", address, limit)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

// deliver sends one datagram, and returns the source with which it has arrived.
func deliver(t testing.TB, from, to *cnitest.Namespace, at netip.Addr, payload []byte) netip.Addr {
	t.Helper()
	var server *net.UDPConn
	require.NoError(t, to.Do(func() (err error) {
		server, err = net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(at, 0)))
		return err
	}))
	defer server.Close()
	sendDatagram(t, from, netip.MustParseAddrPort(server.LocalAddr().String()), payload)
	require.NoError(t, server.SetReadDeadline(time.Now().Add(patience)))
	_, source, err := server.ReadFromUDPAddrPort(make([]byte, len(payload)))
	require.NoError(t, err)
	return source.Addr().Unmap()
}

// vanish removes the interface of a pod without a DEL.
func (p *pod) vanish(t *testing.T) { p.inside().do(t, "ip link del eth0") }

// serveHostPort starts the agent, and a pod that listens behind the host port 8080.
func serveHostPort(t *testing.T, h *host) (*pod, net.Listener) {
	h.publish(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)
	p := h.newPod(t, "pod")
	p.mapPort(8080, 80)
	require.NoError(t, p.add(t))
	return p, listen(t, p.ns, "tcp", ":80")
}

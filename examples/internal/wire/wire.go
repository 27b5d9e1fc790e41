package wire

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
)

// The ports on which the pods listen.
const (
	DNS  = 53
	TFTP = 69
	SNMP = 161
)

// Wire is a node with two pods that have the same addresses. The node's route leads to the server.
type Wire struct {
	NetNS            string // path of the node's namespace
	Server, Honeypot int    // ifindexes of the node's veths to the pods

	node     *cnitest.Namespace
	arrivals chan string // names of pods
	open     []io.Closer
}

func podAddress() netip.Prefix { return netip.MustParsePrefix("192.0.2.2/24") }

// New creates the node and the pods. It needs root.
func New(ctx context.Context) (*Wire, error) {
	node, err := cnitest.NewNamespace()
	if err != nil {
		return nil, fmt.Errorf("create the node (run as root): %w", err)
	}

	w := &Wire{NetNS: node.Path(), node: node, arrivals: make(chan string, 1), open: []io.Closer{node}}
	if err := w.connect(ctx); err != nil {
		w.Close()
		return nil, err
	}
	return w, nil
}

// connect attaches the server and honeypot pods to the node, and waits until the server answers.
func (w *Wire) connect(ctx context.Context) error {
	node, err := netif.Open(w.NetNS)
	if err != nil {
		return err
	}
	defer node.Close()

	server, err := w.addPod(ctx, node, "server")
	if err != nil {
		return err
	}
	honeypot, err := w.addPod(ctx, node, "honeypot")
	if err != nil {
		return err
	}
	w.Server, w.Honeypot = server.Index, honeypot.Index

	if err := node.On(server).AddAddresses(netip.MustParsePrefix("192.0.2.1/24")); err != nil {
		return err
	}

	// Resolve the pod's MAC now, because the kernel doesn't report the drop of a datagram that had to wait for ARP.
	_, err = w.node.Ping(ctx, cnitest.Ping{To: podAddress().Addr(), Timeout: time.Minute})
	return err
}

// addPod creates a pod, and returns the node's end of its veth pair.
func (w *Wire) addPod(ctx context.Context, node *netif.Namespace, name string) (netif.Link, error) {
	ns, err := cnitest.NewNamespace()
	if err != nil {
		return netif.Link{}, err
	}
	w.open = append(w.open, ns)

	pod, err := netif.Open(ns.Path())
	if err != nil {
		return netif.Link{}, err
	}
	defer pod.Close()

	end, peer, err := node.CreateVeth(netif.Veth{Name: name, Peer: "eth0", PeerMAC: [6]byte{2, 0, 0, 0, 0, 2}}, pod)
	if err != nil {
		return netif.Link{}, err
	}

	if err := pod.On(peer).AddAddresses(podAddress()); err != nil {
		return netif.Link{}, err
	}
	if err := pod.On(peer).SetUp(); err != nil {
		return netif.Link{}, err
	}
	if err := node.On(end).SetUp(); err != nil {
		return netif.Link{}, err
	}

	if err := ns.Do(func() error { return w.listen(name) }); err != nil {
		return netif.Link{}, err
	}
	return end, pod.On(peer).WaitRunning(ctx)
}

// listen reports the datagrams for the calling thread's namespace, until Close.
func (w *Wire) listen(pod string) error {
	for _, port := range []int{DNS, TFTP, SNMP} {
		conn, err := net.ListenUDP("udp4", &net.UDPAddr{Port: port})
		if err != nil {
			return err
		}
		w.open = append(w.open, conn)

		go func() {
			for {
				if _, err := conn.Read(make([]byte, 1)); err != nil {
					return
				}
				w.arrivals <- pod
			}
		}()
	}
	return nil
}

// Send sends a datagram from the node to each port of the server, and prints where it ends up.
func (w *Wire) Send(out io.Writer, ports ...uint16) error {
	for _, port := range ports {
		err := w.node.Do(func() error { return send(netip.AddrPortFrom(podAddress().Addr(), port)) })
		if errors.Is(err, syscall.ENOBUFS) {
			fmt.Fprintf(out, "port %d: dropped\n", port)
			continue
		}
		if err != nil {
			return fmt.Errorf("send to port %d: %w", port, err)
		}

		select {
		case pod := <-w.arrivals:
			fmt.Fprintf(out, "port %d: received by the %s\n", port, pod)
		case <-time.After(time.Minute):
			return fmt.Errorf("send to port %d: the datagram did not arrive", port)
		}
	}
	return nil
}

// Close removes the node and the pods.
func (w *Wire) Close() {
	for _, c := range slices.Backward(w.open) {
		_ = c.Close()
	}
}

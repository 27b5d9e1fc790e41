package vxlan

import (
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// Obstacles returns the reasons why the device cannot work on this host, each a [*FieldError], joined: its name,
// its VNI or its port is taken, no link has the node's address, or the MTU is too large. The last two need a topology.
// It does not change the host.
func (b *Backend) Obstacles() error {
	k := b.kernel
	conn, err := k.connect()
	if err != nil {
		return err
	}
	u, err := k.underlay(conn)
	if err == nil {
		_, err = k.fit(conn, u)
	} else if errors.Is(err, errNoTopology) {
		err = nil
	}
	return errors.Join(err, k.taken(conn))
}

// taken returns the foreign users of the device's name, VNI and port. Plain VXLAN devices share a port.
func (k *kernel) taken(conn netConn) error {
	links, err := conn.Links()
	c, errs, bound := k.config, []error{err}, false
	for _, l := range links {
		v, ours := k.ours(l)
		samePort := v != nil && v.Port == c.Port
		listens := samePort && v.Flags&net.FlagUp != 0
		bound = bound || listens
		switch {
		case ours:
		case l.Attrs().Name == c.Device:
			errs = append(errs, nameTaken(l))
		case samePort && v.VxlanId == c.VNI:
			errs = append(errs, vniTaken(v))
		case listens && (v.FlowBased || v.GBP):
			errs = append(errs, portTaken(c.Port, "the device "+v.Name))
		}
	}
	if s, ok := conn.(sockets); ok && !bound && errors.Is(s.NS().Do(k.tryPort), unix.EADDRINUSE) {
		errs = append(errs, portTaken(c.Port, "a program of this node"))
	}
	return errors.Join(errs...)
}

func (k *kernel) tryPort() error {
	network := "udp4"
	if k.pods.own().Underlay.Is6() {
		network = "udp6"
	}
	socket, err := net.ListenUDP(network, &net.UDPAddr{Port: k.config.Port})
	if err != nil {
		return err
	}
	return socket.Close()
}

func nameTaken(by netlink.Link) error {
	return &FieldError{
		Key: "device", Value: by.Attrs().Name, Reason: fmt.Sprintf("a %s link that is not ours has the name", by.Type()),
		Fix: "remove or rename it, or use another name",
	}
}

func vniTaken(by *netlink.Vxlan) error {
	return &FieldError{
		Key: "vni", Value: by.VxlanId,
		Reason: fmt.Sprintf("the device %s, which is not ours, has it on port %d", by.Name, by.Port),
		Fix:    "remove that device, or use another VNI or port on all nodes",
	}
}

func portTaken(port int, by string) error {
	return &FieldError{
		Key: "port", Value: port, Reason: "UDP port taken by " + by, Fix: "stop it, or use another port on all nodes",
	}
}

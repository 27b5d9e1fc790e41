package vxlan

import (
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// Obstacles returns the reasons why the device cannot work on this host, joined: its name, its VNI or its port is
// taken, no link has the node's address, or the MTU is too large. The last two need a topology. [errors.As] finds a
// [*FieldError] and a [reconcile.Finding] in each. Obstacles does not change the host.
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
	links, err := conn.SharedLinks()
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
	network := "udp4"
	if k.pods.Self().Underlay.Is6() {
		network = "udp6"
	}
	if !bound && conn.PortInUse(network, c.Port) {
		errs = append(errs, portTaken(c.Port, "a program of this node"))
	}
	return errors.Join(errs...)
}

func nameTaken(by netlink.Link) error {
	return obstacleError(hostnet.NameTaken(by.Attrs().Name, by.Type()))
}

func vniTaken(by *netlink.Vxlan) error {
	return obstacleError(hostnet.Obstacle{
		Code: codeVNITaken, Subject: by.Name, Key: "vni", Value: by.VxlanId,
		Reason: fmt.Sprintf("the device %s, which is not ours, has it on port %d", by.Name, by.Port),
		Fix:    "remove that device, or use another VNI or port on all nodes",
	})
}

func portTaken(port int, by string) error {
	return obstacleError(hostnet.PortTaken(port, by, "stop it, or use another port on all nodes"))
}

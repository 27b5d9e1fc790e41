package segments

import (
	"cmp"
	"errors"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// isRival reports whether a link of another program has the segments' UDP port, or a name that a segment could need.
// Any VXLAN device on the port counts, although the kernel would share it, because the rules guard all of it.
func (k *kernel) isRival(l nl.SwitchLink) bool {
	inTheWay := l.Port == k.set.udpPort || k.names.BridgeFor(l.Name) != ""
	return inTheWay && k.keyOf(l) == ""
}

// obstacles returns what other programs have taken from the segments: the UDP port, a VNI or the name of a link.
func (k *kernel) obstacles(conn *hostnet.Conn, segments []present, u underlay) (found reconcile.Findings) {
	s := k.set
	s.locked(func() {
		for _, l := range k.rivals {
			named := s.claims.byBridge[k.names.BridgeFor(l.Name)].holder()
			switch {
			case named != nil && s.wanted[named.id] != nil:
				found = append(found, nameTaken(l.Name, l))
			case l.Port != s.udpPort:
			case s.claims.byVNI[l.VNI] != nil:
				found = append(found, k.vniTaken(l))
			default:
				found = append(found, k.portTaken("the device "+l.Name))
			}
		}
	})

	network := "udp4"
	if u.local.Is6() {
		network = "udp6"
	}
	if !k.deviceListens(conn, segments) && conn.PortInUse(network, s.udpPort) {
		found = append(found, k.portTaken("a program on this node"))
	}
	return found
}

// deviceListens reports whether a VXLAN device, ours or not, has bound the port.
func (k *kernel) deviceListens(conn *hostnet.Conn, segments []present) bool {
	listens := func(l nl.SwitchLink) bool { return l.Up && l.Port == k.set.udpPort }
	return slices.ContainsFunc(k.rivals, listens) || slices.ContainsFunc(segments, func(have present) bool {
		l, err := conn.SwitchLink(have.device, "")
		return err == nil && listens(l)
	})
}

// explain returns a finding if the kernel has refused a device because its VNI or the port is taken, and otherwise err.
func (k *kernel) explain(err error, vni int) error {
	portInUse := errors.Is(err, unix.EADDRINUSE)
	for _, l := range k.rivals {
		switch {
		case l.Port != k.set.udpPort:
		case l.VNI == vni && errors.Is(err, nl.ErrExists):
			return k.vniTaken(l)
		case l.Up && portInUse:
			return k.portTaken("the device " + l.Name)
		}
	}

	if portInUse {
		return k.portTaken("a program on this node")
	}
	return err
}

func nameTaken(name string, l nl.SwitchLink) reconcile.Finding {
	o := hostnet.NameTaken(name, cmp.Or(l.Kind, "other"))
	o.Fix = "remove or rename it, or give the segment another name"
	return o.Finding()
}

func (k *kernel) vniTaken(l nl.SwitchLink) reconcile.Finding {
	const hasOwnMAC = false
	return hostnet.VNITaken(l.Name, l.VNI, k.set.udpPort, hasOwnMAC).Finding()
}

func (k *kernel) portTaken(user string) reconcile.Finding {
	return hostnet.PortTaken(k.set.udpPort, user, "stop it, or use another -segment-port on all nodes").Finding()
}

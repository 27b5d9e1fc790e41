package segments

import (
	"cmp"
	"net/netip"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// obstacles returns what other programs have taken from the segments: the UDP port, a VNI or the name of a link.
//
// Any other VXLAN device on the port counts, although the kernel would share it, because the rules guard all of it.
func (k *kernel) obstacles(conn *hostnet.Conn, links []nl.SwitchLink) (found reconcile.Findings) {
	s := k.set
	bound := false // A VXLAN device listens on the port.
	var local netip.Addr
	s.locked(func() {
		local = s.nodes.self
		for _, l := range links {
			onPort := l.Port == s.port
			listens := onPort && l.Up
			bound = bound || listens
			switch {
			case k.keyOf(l) != "":
			case s.wantsName(l.Name):
				found = append(found, nameTaken(l.Name, l))
			case onPort && s.claims.byVNI[l.VNI] != nil:
				found = append(found, k.vniTaken(l))
			case onPort:
				found = append(found, k.portTaken("the device "+l.Name))
			}
		}
	})

	network := "udp4"
	if local.Is6() {
		network = "udp6"
	}
	if !bound && conn.PortInUse(network, s.port) {
		found = append(found, k.portTaken("a program on this node"))
	}
	return found
}

// wantsName reports whether a segment of this node needs a link name. It is called with s.mu held.
func (s *Set) wantsName(link string) bool {
	c := s.claims.byBridge[s.claims.links.BridgeFor(link)].holder()
	return c != nil && s.wanted[c.id] != nil
}

// explain names the user of a VNI or of the port, after the kernel has refused a device. Without one, it returns cause.
func (k *kernel) explain(conn *hostnet.Conn, vni int, cause error) error {
	links, _ := conn.SwitchLinks() // The cause says more than this error.
	for _, l := range links {
		if k.keyOf(l) == "" && l.Port == k.set.port && l.VNI == vni {
			return k.vniTaken(l)
		}
	}

	for _, f := range k.obstacles(conn, links) {
		if f.Code == codes.PortTaken {
			return f
		}
	}
	return cause
}

func nameTaken(name string, l nl.SwitchLink) reconcile.Finding {
	o := hostnet.NameTaken(name, cmp.Or(l.Kind, "other"))
	o.Fix = "remove or rename it, or give the segment another name"
	return o.Finding()
}

func (k *kernel) vniTaken(l nl.SwitchLink) reconcile.Finding {
	const hasOwnMAC = false
	return hostnet.VNITaken(l.Name, l.VNI, k.set.port, hasOwnMAC).Finding()
}

func (k *kernel) portTaken(user string) reconcile.Finding {
	return hostnet.PortTaken(k.set.port, user, "stop it, or use another -segment-port on all nodes").Finding()
}

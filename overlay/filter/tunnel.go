package filter

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// These are the defaults of a backend without a description.
const (
	defaultPort = 4789
	defaultVNI  = 5000
)

// These help to recognize VXLAN in a backend without a description.
const (
	linuxPort    = 8472 // which Linux used before the standard
	overheadIPv4 = 50
	overheadIPv6 = 70
)

// A tunnel has the facts of the wrapped backend that the rules depend on.
type tunnel struct {
	overlay.Packets        // zero: the rules do not protect a tunnel
	secondPort      int    // see [overlay.Description]
	device          string // empty: unknown, or the backend does not have one
	guessed         bool   // the backend does not have a description
}

func (t tunnel) known() bool { return t.Packets != overlay.Packets{} }

// tunnelOf compares a backend with the configuration. It refuses a tunnel that the rules cannot protect.
func tunnelOf(b overlay.Backend, c Config) (tunnel, error) {
	if b == nil {
		return tunnel{}, errors.New("the backend is nil; pass the backend that needs the rules")
	}

	d, described := overlay.Describe(b)
	t := tunnel{Packets: d.Packets, secondPort: d.SecondPort, device: d.Device, guessed: !described}
	if !described {
		t.Packets = guessPackets(b, c)
	} else if err := c.checkDescription(d); err != nil {
		return t, fmt.Errorf("backend %s: %w", b.Name(), err)
	}

	if !t.known() && b.Overhead() > 0 && !c.SkipSources {
		fix := "set its UDP port or IP protocol in Description.Packets"
		if !described {
			fix = "set Port to its UDP port"
		}
		return t, reconcile.Finding{
			Code: codes.UnprotectedTunnel, Subject: b.Name(),
			Message: fmt.Sprintf("backend %s adds %d bytes to packets, but the rules can only protect a tunnel with a "+
				"known UDP port or IP protocol", b.Name(), b.Overhead()),
			Fix: fix + ", or set SkipSources to leave the tunnel open to all hosts and pods",
		}
	}
	return t, nil
}

// checkDescription returns an error if a description is invalid, or if the configuration contradicts it.
func (c Config) checkDescription(d overlay.Description) error {
	p := d.Packets
	described := Config{Port: p.Port, VNI: p.VNI}
	if d.Device != "" {
		described.Inside = []string{d.Device}
	}
	if err := described.Validate(); err != nil {
		return fmt.Errorf("description: %w", err)
	}

	if p.Port == 0 && p.VNI != 0 {
		return fmt.Errorf("description: vni=%d without a port; set Packets.Port", p.VNI)
	}
	if err := checkProtocol(p); err != nil {
		return fmt.Errorf("description: protocol=%d: %w", p.Protocol, err)
	}
	if d.SecondPort < 0 || d.SecondPort > 65535 {
		return fmt.Errorf("description: secondPort=%d: not a UDP port; use 1 to 65535, or 0", d.SecondPort)
	}

	differs := func(key string, configured, described int) error {
		if configured == 0 || configured == described {
			return nil
		}
		return fmt.Errorf("%s=%d contradicts %[1]s=%[3]d in its description; leave the value 0",
			key, configured, described)
	}
	return errors.Join(differs("port", c.Port, p.Port), differs("vni", c.VNI, p.VNI))
}

func checkProtocol(p overlay.Packets) error {
	essential := []int{1, 6, 17, 58, 132} // ICMP, TCP, UDP, ICMPv6 and SCTP
	extensions := []int{43, 44, 51, 60}   // of IPv6; the rules see the protocol behind them
	switch {
	case p.Protocol < 0 || p.Protocol > 254:
		return errors.New("not an IP protocol; use 1 to 254, such as 4 for IPIP")
	case slices.Contains(essential, p.Protocol):
		return errors.New("hosts and pods need this protocol; for a tunnel over UDP, set only Packets.Port")
	case slices.Contains(extensions, p.Protocol):
		return errors.New("an extension header; use the protocol that follows it")
	case p.Protocol != 0 && p.Port != 0:
		return fmt.Errorf("contradicts port=%d; set only one of them", p.Port)
	}
	return nil
}

// guessPackets returns the packets of a backend without a description. If in doubt, it selects the whole port, which
// also protects VXLAN.
func guessPackets(b overlay.Backend, c Config) overlay.Packets {
	vxlan := overlay.Packets{Port: cmp.Or(c.Port, defaultPort), VNI: cmp.Or(c.VNI, defaultVNI)}
	name, overhead := strings.ToLower(b.Name()), b.Overhead()
	fits := slices.Contains([]int{0, overheadIPv4, overheadIPv6}, overhead) // 0: before the first topology
	usualPort := vxlan.Port == defaultPort || vxlan.Port == linuxPort

	switch {
	case strings.Contains(name, "vxlan"):
		return vxlan
	case strings.Contains(name, "geneve"): // which has the overhead of VXLAN
	case fits && (usualPort || c.VNI != 0):
		return vxlan
	case overhead > overheadIPv4 && usualPort && (c.Port != 0 || c.VNI != 0):
		return vxlan
	}
	return overlay.Packets{Port: c.Port}
}

// tracking returns the condition for connection tracking, and its reason if that is TrackAlways.
func (t tunnel) tracking(configured Tracking) (Tracking, string) {
	switch {
	case !t.known():
		return TrackNever, ""
	case configured == TrackAlways:
		return TrackAlways, "the configuration asks for it"
	case configured == TrackWhenNeeded && t.VNI == 0: // a stateful firewall passes answers only to tracked datagrams
		return TrackAlways, "the tunnel is not VXLAN, and may need answers to its datagrams"
	}
	return configured, ""
}

// encapsulates reports whether the backend sends the packets that the rules protect. A backend without a description
// and without an overhead has the rules for VXLAN only as a precaution.
func (f *Backend) encapsulates() bool {
	return f.tunnel.known() && (!f.tunnel.guessed || f.tunnel.VNI == 0 || f.Overhead() > 0)
}

// Describe implements [overlay.DescribedBackend]: it adds the targets of the rules to the description of the wrapped
// backend. If that does not have one, the result has the packets that the rules protect.
func (f *Backend) Describe() overlay.Description {
	d, _ := overlay.Describe(f.Backend)
	d.Local = append(slices.Clone(d.Local), f.members, f.rules, f.forward)
	if f.tunnel.guessed {
		d.Packets, d.Findings = f.described, f.unconfirmedGuess
		d = hostnet.WithDeprecatedFields(d)
	}
	return d
}

// unconfirmedGuess returns a finding if the kernel does not confirm the guess that the tunnel is VXLAN.
func (f *Backend) unconfirmedGuess() reconcile.Findings {
	if f.tunnel.VNI == 0 || !f.encapsulates() || f.cluster.nodes() == nil {
		return nil
	}

	found := true
	_ = f.withRoutes(func(r *routes) error { // the targets report a namespace that cannot be read
		found = r.mayHaveVXLAN(f.view.Load(), f.tunnel.Packets)
		return nil
	})
	if found {
		return nil
	}

	return reconcile.Findings{{
		Code: codes.UnprotectedTunnel, Subject: f.Name(),
		Message: fmt.Sprintf("the filter protects VXLAN with port %d and VNI %d, but this host does not have "+
			"such a device, so the tunnel of backend %s may be open", f.tunnel.Port, f.tunnel.VNI, f.Name()),
		Fix: "implement Describe in the backend",
	}}
}

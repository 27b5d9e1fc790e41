package segments

import (
	"errors"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// portStore returns the store of the ports, by name. Each observation also sets the desired state.
func (k *kernel) portStore() batch.Store[string, port] {
	read := func(conn *hostnet.Conn) (map[string]port, error) {
		clear(k.awaited)
		seen, err := k.readPorts(conn)
		if err != nil {
			return nil, err
		}

		want := make(map[string]port, len(seen))
		for name, have := range seen {
			want[name] = port{bridge: have.bridge}
		}
		k.set.ports.Replace(want)
		return seen, nil
	}

	write := func(conn *hostnet.Conn, w reconcile.Write[string, port]) error {
		l, err := conn.SwitchLink(0, w.Key)
		if err != nil {
			return err
		}
		_, repairs, err := k.portRepairs(conn, l)
		if err != nil {
			return err
		}

		if err := repairs.run(); !errors.Is(err, nl.ErrNotFound) { // The pod may have ended meanwhile.
			return err
		}
		return nil
	}
	return batch.Store[string, port]{Read: reading(k, read), Write: writing(k, write)}
}

func (k *kernel) readPorts(conn *hostnet.Conn) (map[string]port, error) {
	links, err := conn.SwitchLinks()
	if err != nil {
		return nil, err
	}

	seen := map[string]port{}
	for _, l := range links {
		bridge, repairs, err := k.portRepairs(conn, l)
		if err != nil {
			return nil, err
		}
		if bridge != "" {
			seen[l.Name] = port{bridge: bridge, faults: repairs.String()}
		}
	}
	return seen, nil
}

// portRepairs returns the bridge to which a link belongs, and what it needs as its port. The bridge is "" if the link
// is no port of a segment. A port belongs to the first bridge that it joins.
func (k *kernel) portRepairs(conn *hostnet.Conn, l nl.SwitchLink) (string, repairs, error) {
	recorded := k.names.BridgeOf(l.AltNames)
	home, err := k.homeOf(conn, l, recorded)
	if err != nil || home.Name == "" {
		return "", nil, err
	}

	// A port that is down and has no bridge is left to whoever is setting it up, or taking it out of its segment.
	if !l.Up && l.Master == 0 {
		return home.Name, nil, nil
	}

	link := l.Link()
	return home.Name, needed(
		repair{l.Group != k.names.Group(), "wrong group", func() error {
			return conn.SetGroup(link, int(k.names.Group()))
		}},
		repair{recorded == "", "no alternative name", func() error {
			return conn.AddAltName(link, segment.PortName(home.Name, l.Name))
		}},
		repair{l.ARP, "ARP", func() error { return conn.SetARP(link, false) }},
		repair{l.LinkLocal, "IPv6", func() error { return stopIPv6(conn, l) }},
		repair{l.Master != home.Index, "not on its bridge", func() error {
			if home.Index == 0 {
				return conn.SetNoMaster(link)
			}
			return conn.SetMaster(link, home.Link())
		}},
	), nil
}

// homeOf returns the bridge that a link has recorded, or else its master if that is one of our bridges. A recorded
// bridge that is missing has only its name, and its return triggers the ports.
func (k *kernel) homeOf(conn *hostnet.Conn, l nl.SwitchLink, recorded string) (home nl.SwitchLink, err error) {
	switch {
	case k.keyOf(l) != "":
		return home, nil
	case recorded != "":
		home, err = conn.SwitchLink(0, recorded)
	case l.Master != 0:
		home, err = conn.SwitchLink(l.Master, "")
	}

	if home.Index != 0 && k.keyOf(home) == home.Name {
		return home, nil
	}
	if recorded != "" {
		k.awaited[recorded] = true
	}
	return nl.SwitchLink{Name: recorded}, err
}

// countPorts returns the number of ports that belong to each bridge.
func (k *kernel) countPorts() map[string]int {
	counts := map[string]int{}
	_ = k.do(func(conn *hostnet.Conn) error { // The table of the ports reports the error.
		ports, err := k.readPorts(conn)
		for _, p := range ports {
			counts[p.bridge]++
		}
		return err
	})
	return counts
}

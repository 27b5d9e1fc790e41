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
			want[name] = port{segment: have.segment}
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
		id, repairs, err := k.portRepairs(conn, l)
		if err != nil {
			return nil, err
		}
		if id != "" {
			seen[l.Name] = port{segment: id, faults: repairs.String()}
		}
	}
	return seen, nil
}

// portRepairs returns the segment to which a link belongs, and what it needs as its port. The ID is "" if the link is
// no port of a segment. A port belongs to the first segment that it joins.
func (k *kernel) portRepairs(conn *hostnet.Conn, l nl.SwitchLink) (segment.ID, repairs, error) {
	recorded := k.names.OfPort(l.AltNames)
	id, home, err := k.homeOf(conn, l, recorded)
	if err != nil || id == "" {
		return "", nil, err
	}

	// A port that is down and has no bridge is left to whoever is setting it up, or taking it out of its segment.
	if !l.Up && l.Master == 0 {
		return id, nil, nil
	}

	link := l.Link()
	return id, needed(
		repair{l.Group != k.names.Group(), "wrong group", func() error {
			return conn.SetGroup(link, int(k.names.Group()))
		}},
		repair{recorded == "", "no alternative name", func() error {
			return conn.AddAltName(link, id.PortName(l.Name))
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

// homeOf returns the segment that a link has recorded, or else that of its master, and the segment's bridge. A missing
// bridge is the zero value, and its return triggers the ports.
func (k *kernel) homeOf(conn *hostnet.Conn, l nl.SwitchLink, recorded segment.ID) (segment.ID, nl.SwitchLink, error) {
	var none nl.SwitchLink
	switch {
	case k.keyOf(l) != "": // Our own links are no ports, although a device has a master.
	case recorded != "":
		bridge, err := conn.SwitchLink(0, recorded.Bridge())
		if k.keyOf(bridge) == recorded {
			return recorded, bridge, nil
		}
		k.awaited[recorded] = true
		return recorded, none, err
	case l.Master != 0:
		bridge, err := conn.SwitchLink(l.Master, "")
		if id := k.keyOf(bridge); k.names.Owns(id) {
			return id, bridge, nil
		}
		return "", none, err
	}
	return "", none, nil
}

// countPorts returns the number of ports that belong to each segment.
func (k *kernel) countPorts() map[segment.ID]int {
	counts := map[segment.ID]int{}
	_ = k.do(func(conn *hostnet.Conn) error { // The table of the ports reports the error.
		ports, err := k.readPorts(conn)
		for _, p := range ports {
			counts[p.segment]++
		}
		return err
	})
	return counts
}

package vxlan

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// devices is the store of the backend's VXLAN device, and of leftovers that have its
// alias. A device that listens for a tunnel in use is not a leftover.
type devices struct{ kernel *kernel }

func deviceStore(k *kernel) reconcile.Store[string, device] { return devices{k} }

// Observe implements [reconcile.Store].
func (s devices) Observe(context.Context) (map[string]device, error) {
	conn, err := s.kernel.connect()
	if err != nil {
		return nil, err
	}
	u, err := s.kernel.underlayIfAny(conn)
	if err != nil {
		return nil, err // without the underlay, the devices cannot be compared
	}

	all, err := conn.SharedLinks()
	if err != nil && !errors.Is(err, nl.ErrPartial) {
		return nil, err
	}
	if err := s.kernel.refreshPaths(conn, s.kernel.cachedLinks()); err != nil {
		return nil, err
	}

	on := links{parent: u.Index, offLink: u.OffLink}
	seen := map[string]device{}
	for _, l := range all {
		v, ours := s.kernel.ours(l)
		if !ours {
			continue
		}

		on = on.withDevice(v.Name == s.kernel.config.Device, v.Index, v.MTU)
		if s.kernel.stillNeeded(v.Name, tunnelOf(v)) {
			continue
		}

		d, err := s.observeDevice(conn, v, u)
		if err != nil {
			return nil, err
		}
		seen[v.Name] = d
	}

	s.kernel.cacheLinks(on)
	return seen, hostnet.Partial(err)
}

// observeDevice converts a link to the form of the wanted device, so that the two can be compared. It reads further
// settings from the kernel, and may update the chosen MTU; see [kernel.desiredMTU].
func (s devices) observeDevice(conn netConn, v *netlink.Vxlan, u hostnet.Uplink) (device, error) {
	d := deviceOf(v)
	keepsAlias := v.Alias != "" && v.Name != s.kernel.config.Device // of an earlier VNI
	d.Unmarked = v.Alias != s.kernel.config.alias() && !keepsAlias
	d.Unowned = !slices.Equal(tunnels.Owners(v.AltNames), s.kernel.wantedOwners())

	if u.Index == 0 { // no link has the node's address now: the present device may still work
		d.MTU = s.kernel.config.MTU
	} else if fit, err := s.kernel.desiredMTU(conn, u); errors.As(err, new(*FieldError)) { // Apply reports the reason
		d.Odd = strings.TrimPrefix(d.Odd+",mtu beyond the underlay", ",")
	} else if err != nil {
		return device{}, err
	} else if s.kernel.config.MTU == 0 && v.MTU == fit {
		d.MTU = 0 // follows the underlay, as desired
	}

	if v.VtepDevIndex != u.Index && u.Index != 0 {
		d.Underlay = "none"
		if parent, err := conn.LinkByIndex(v.VtepDevIndex); err == nil {
			d.Underlay = parent.Attrs().Name
		}
	}

	if s.kernel.config.SkipChecksumOffload {
		on, err := conn.ChecksumOffload(v.Name)
		if err != nil && !errors.Is(err, nl.ErrNotFound) {
			return device{}, err
		}
		d.Offloads = on
	}

	mode, err := conn.Sysctl(addrGenMode(v.Name))
	if err != nil && !errors.Is(err, nl.ErrNotFound) { // IPv6 is missing, or the link was deleted
		return device{}, err
	}
	d.LinkLocal = err == nil && mode != addrGenModeNone
	return d, nil
}

// deviceOf returns the settings that a link itself reports.
func deviceOf(v *netlink.Vxlan) device {
	return device{
		VNI: v.VxlanId, Port: v.Port, Local: inet.Addr(v.SrcAddr), MAC: macOf(v.HardwareAddr), MTU: v.MTU,
		Learning: v.Learning,
		Down:     v.Flags&net.FlagUp == 0,
		NoARP:    v.RawFlags&unix.IFF_NOARP != 0,
		Odd:      foreignSettings(v),
	}
}

// foreignSettings returns the names of settings that the backend never uses and that change
// the device's behavior.
func foreignSettings(v *netlink.Vxlan) string {
	var odd []string
	for _, setting := range []struct {
		on   bool
		name string
	}{
		{v.Group != nil, "group"}, {v.FlowBased, "external"}, {v.GBP, "gbp"}, {v.Proxy, "proxy"}, {v.RSC, "rsc"},
		{v.L2miss, "l2miss"}, {v.L3miss, "l3miss"}, {v.TTL != 0, "ttl"}, {v.TOS != 0, "tos"},
		{v.Limit != 0, "maxaddress"}, {v.MasterIndex != 0, "master"},
	} {
		if setting.on {
			odd = append(odd, setting.name)
		}
	}
	return strings.Join(odd, ",")
}

// Apply implements [reconcile.Store].
func (s devices) Apply(_ context.Context, name string, want device, _ *device) error {
	conn, err := s.kernel.connect()
	if err != nil {
		return err
	}

	if err := s.kernel.inherit(conn); err != nil {
		return err
	}
	if err := s.handOver(conn, want); err != nil {
		return err
	}
	return s.ensure(conn, name, want)
}

// ensure changes a working device as far as the kernel allows, and otherwise creates a
// new one. It reads the device again, because a dump may have missed it and the underlay
// address may have changed.
func (s devices) ensure(conn netConn, name string, want device) error {
	u, err := s.kernel.underlay(conn)
	if err != nil {
		return err
	}
	mtu, err := s.kernel.desiredMTU(conn, u)
	if err != nil {
		return err
	}

	have, err := s.find(conn, name, u)
	if err != nil {
		return err
	}
	if have != nil && len(want.fixedDifferences(*have)) > 0 {
		if err := s.remove(conn, name); err != nil {
			return err
		}
		have = nil
	}

	if have == nil {
		s.kernel.blockPodRanges(conn)
		if have, err = s.create(conn, name, want, u, mtu); err != nil {
			return err
		}
	}
	return s.applySettings(conn, name, want, *have, u, mtu)
}

// find returns the backend's device, nil if it is absent.
func (s devices) find(conn netConn, name string, u hostnet.Uplink) (*device, error) {
	l, err := conn.Link(name)
	if errors.Is(err, nl.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	v, ours := s.kernel.ours(l)
	if !ours {
		return nil, nil
	}
	d, err := s.observeDevice(conn, v, u)
	return &d, err
}

// create creates the device, not yet up, and returns its state. The request contains
// a MAC address, so that no other program sees and changes a random address.
func (s devices) create(conn netConn, name string, want device, u hostnet.Uplink, mtu int) (*device, error) {
	// The kernel ignores an alias in this request. Until the device has one, only the derived MAC address tells it from
	// another program's, so a node's own address is set afterwards.
	derived := overlay.TunnelMAC(s.kernel.pods.Self().UID)

	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	attrs.MTU = mtu
	attrs.HardwareAddr = derived.HardwareAddr()
	v := &netlink.Vxlan{
		LinkAttrs: attrs, VxlanId: want.VNI, Port: want.Port, SrcAddr: want.Local.AsSlice(), VtepDevIndex: u.Index,
	}

	err := conn.AddLink(v)
	if errors.Is(err, nl.ErrExists) {
		if err = s.removeCollidingLink(conn, name, want, err); err == nil {
			err = conn.AddLink(v)
		}
	}
	if err != nil {
		return nil, err
	}

	// List what a new link still lacks, so that applySettings fixes it.
	made := want
	made.MAC = derived
	made.Down = true
	made.Unmarked = true
	made.Unowned = true
	made.LinkLocal = true
	made.Offloads = s.kernel.config.SkipChecksumOffload
	return &made, nil
}

// removeCollidingLink finds the link that has the new device's name, or its VNI and port. It removes the link if it is
// ours (renamed, or from an earlier configuration), and otherwise returns an error that names it.
func (s devices) removeCollidingLink(conn netConn, name string, want device, cause error) error {
	links, err := conn.Links()
	if err != nil {
		return cause
	}

	for _, l := range links {
		v, isVXLAN := l.(*netlink.Vxlan)
		sameName := l.Attrs().Name == name
		sameTunnel := isVXLAN && v.VxlanId == want.VNI && v.Port == want.Port
		if !sameName && !sameTunnel {
			continue
		}

		if _, ours := s.kernel.ours(l); ours {
			return conn.DelLink(l)
		}
		if sameName {
			return s.kernel.nameTaken(l)
		}
		return s.kernel.vniTaken(v)
	}
	return cause
}

// applySettings corrects the device's settings one by one, and brings it up last.
func (s devices) applySettings(conn netConn, name string, want, have device, u hostnet.Uplink, mtu int) error {
	link, err := conn.Link(name)
	if err != nil {
		return err
	}

	on := s.kernel.cachedLinks().withDevice(name == s.kernel.config.Device, link.Attrs().Index, mtu)
	on.parent, on.offLink = u.Index, u.OffLink
	s.kernel.cacheLinks(on)

	for _, step := range []struct {
		needed bool
		do     func() error
	}{
		{have.Unmarked, func() error { return conn.SetAlias(link, s.kernel.config.alias()) }},
		{have.Unowned, func() error { return s.kernel.recordOwner(conn, link) }},
		{have.LinkLocal, func() error { return noLinkLocal(conn, link) }},
		{have.MAC != want.MAC, func() error { return conn.SetMAC(link, want.MAC.HardwareAddr()) }},
		{have.Local != want.Local || have.Underlay != "" || have.Learning, func() error {
			return conn.ChangeVXLAN(link, nl.VXLANChange{Local: want.Local, Device: u.Index, LearningOff: true})
		}},
		{have.NoARP, func() error { return conn.SetARP(link, true) }},
		{have.Offloads, func() error { return conn.DisableChecksumOffload(name) }},
		{have.MTU != want.MTU, func() error { return conn.SetMTU(link, mtu) }},
		{have.Down, func() error { return s.bringUp(conn, link, want) }},
	} {
		if !step.needed {
			continue
		}
		if err := step.do(); err != nil {
			return err
		}
	}
	return nil
}

// bringUp brings the device up, which is when the kernel binds the UDP port.
func (s devices) bringUp(conn netConn, link netlink.Link, want device) error {
	err := conn.SetUp(link)
	if !errors.Is(err, unix.EADDRINUSE) {
		return err
	}

	user := "a program on this node"
	links, _ := conn.Links()
	for _, l := range links {
		if v, ok := l.(*netlink.Vxlan); ok && v.Port == want.Port && v.Index != link.Attrs().Index {
			user = "the device " + v.Name
		}
	}
	return portTaken(want.Port, user)
}

// Delete implements [reconcile.Store].
func (s devices) Delete(_ context.Context, name string, have device) error {
	conn, err := s.kernel.connect()
	if err != nil {
		return err
	}

	if s.kernel.stillNeeded(name, tunnels.ID{Port: have.Port, VNI: have.VNI}) { // in use again since the observation
		return nil
	}
	return s.remove(conn, name)
}

// remove deletes a device of the backend, including all state on it.
func (s devices) remove(conn netConn, name string) error {
	l, err := conn.Link(name)
	if errors.Is(err, nl.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	if _, ours := s.kernel.ours(l); !ours {
		return fmt.Errorf("delete device %s: it is not ours any more", name)
	}
	return conn.DelLink(l)
}

// addrGenModeNone prevents IPv6 from creating link-local addresses (linux/if_link.h).
const addrGenModeNone = "1"

func addrGenMode(device string) string { return "net/ipv6/conf/" + device + "/addr_gen_mode" }

// noLinkLocal prevents a device that is not yet up from creating an address for itself,
// from soliciting routers and from accepting their advertisements. Without IPv6 it does
// nothing. If /proc/sys is read-only, the device may accept advertisements: without an
// address it does not receive any.
func noLinkLocal(conn netConn, link netlink.Link) error {
	device := link.Attrs().Name
	_, err := conn.SetSysctl(addrGenMode(device), addrGenModeNone)
	if err == nil {
		_, err = conn.SetSysctl("net/ipv6/conf/"+device+"/accept_ra", "0")
	}

	if errors.Is(err, unix.EROFS) {
		return conn.SetNoLinkLocal(link)
	}
	if errors.Is(err, nl.ErrNotFound) {
		return nil
	}
	return err
}

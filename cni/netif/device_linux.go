package netif

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// CreateLink creates an interface in the namespace in, which may be n, and leaves it down. Its parent is in n, and
// it is never visible outside of in. After any error the interface does not exist. The error matches
// [ErrExists] if in has an interface of that name, [ErrNotFound] if the parent does not exist, and
// [errors.ErrUnsupported] if the kernel lacks the kind. For other kinds, see [Namespace.Netlink].
func (n *Namespace) CreateLink(d Device, in *Namespace) (Link, error) {
	if err := errors.Join(n.checkOpen(), in.checkOpen()); err != nil {
		return Link{}, err
	}

	link, err := n.createLink(d, in)
	if err != nil {
		return Link{}, fmt.Errorf("create %s %q: %w", d.Kind, d.Name, err)
	}

	n.onUndoWith(in, "link "+d.Name, func(_, in *Namespace) error { return in.On(link).Delete() })
	return link, nil
}

// createLink creates the device directly in the namespace in, with its parent in n. If a later step fails, it deletes
// the device again.
func (n *Namespace) createLink(d Device, in *Namespace) (Link, error) {
	request, err := n.kernelDevice(d)
	if err != nil {
		return Link{}, err
	}

	err = n.conn.AddDevice(request, in.ns)
	if errors.Is(err, nl.ErrExists) && !n.ns.Equal(in.ns) {
		// Older kernels require the name to be free in n too. Use a temporary name, and rename the link below.
		request.Name = fmt.Sprintf("new%x", []byte(nl.RandomMAC()))
		err = n.conn.AddDevice(request, in.ns)
	}
	if err != nil {
		return Link{}, explainDevice(d, err)
	}

	link, err := in.Link(request.Name)
	if err != nil {
		return Link{}, errors.Join(err, in.Named(request.Name).Delete())
	}

	device := link.device()
	if d.Alias != "" {
		err = in.conn.SetAlias(device, d.Alias)
	}
	if err == nil && request.Name != d.Name {
		err = in.conn.SetName(device, d.Name)
	}
	if err != nil {
		return Link{}, errors.Join(explainDevice(d, err), in.conn.DelLink(device))
	}

	link.Name, link.Alias = d.Name, d.Alias
	return link, nil
}

// kernelDevice validates d, looks up its parent and returns the netlink request.
func (n *Namespace) kernelDevice(d Device) (nl.Device, error) {
	request := nl.Device{Kind: d.Kind, Name: d.Name, MTU: d.MTU, Mode: d.Mode, VLAN: d.VLAN}
	if err := d.Validate(); err != nil {
		return request, err
	}
	if err := CheckName(d.Name); err != nil {
		return request, fmt.Errorf("the name %w", err)
	}

	inheritsMAC := d.Kind == "vlan" || d.Kind == "ipvlan" || d.Mode == "passthru"
	if len(d.MAC) > 0 {
		request.MAC = d.MAC
	} else if !inheritsMAC {
		request.MAC = nl.RandomMAC()
	}

	switch needsParent := d.Kind != "dummy" && d.Kind != "ifb"; {
	case needsParent && d.Parent == "":
		return request, errors.New("the parent is missing; set it to the underlying interface")
	case !needsParent && d.Parent != "":
		return request, fmt.Errorf("parent %q: this kind does not have one; omit it", d.Parent)
	case !needsParent:
		return request, nil
	}

	parent, err := n.Link(d.Parent)
	if err != nil {
		return request, fmt.Errorf("parent: %w", err)
	}
	if d.MTU > parent.MTU {
		return request, fmt.Errorf("MTU %d: is above the MTU of %q; use at most %d", d.MTU, d.Parent, parent.MTU)
	}
	request.Parent = parent.Index
	return request, nil
}

func explainDevice(d Device, err error) error {
	switch {
	case errors.Is(err, nl.ErrExists) && d.Kind == "vlan":
		return fmt.Errorf("%w: the name is in use, or VLAN %d already exists on %q", ErrExists, d.VLAN, d.Parent)
	case errors.Is(err, nl.ErrExists):
		return ErrExists
	}

	err = explainErrno(err, unix.EOPNOTSUPP, "the kernel lacks the driver, or the parent does not support it")
	return explainErrno(err, unix.EBUSY, "the parent is a port of a bridge or bond, or has children of another kind")
}

// CheckKind returns an error if the kernel cannot create interfaces of a kind: "bridge", "veth" or "vxlan".
// It needs CAP_NET_ADMIN and creates nothing, but the kernel may load a module.
func CheckKind(kind string) error {
	if kind != "bridge" && kind != "veth" && kind != "vxlan" {
		return fmt.Errorf("unknown kind %q; use bridge, veth or vxlan", kind)
	}

	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	return conn.ProbeKind(kind)
}

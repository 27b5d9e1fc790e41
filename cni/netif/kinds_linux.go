package netif

import (
	"fmt"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/netns"
	"github.com/cnikit/cnikit/internal/nl"
)

// CheckKind returns an error if the kernel cannot create interfaces of a kind: "bridge", "veth" or "vxlan".
// It creates one in a temporary network namespace, which may load a module.
func CheckKind(kind string) error {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "probe"
	link := map[string]netlink.Link{
		"bridge": &netlink.Bridge{LinkAttrs: attrs},
		"veth":   &netlink.Veth{LinkAttrs: attrs, PeerName: "peer"},
		"vxlan":  &netlink.Vxlan{LinkAttrs: attrs, VxlanId: 1},
	}[kind]
	if link == nil {
		return fmt.Errorf("kind %q: is not known; use bridge, veth or vxlan", kind)
	}
	ns, err := netns.New()
	if err != nil {
		return err
	}
	defer func() { _ = ns.Close() }()
	conn, err := nl.OpenIn(ns)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.AddLink(link)
}

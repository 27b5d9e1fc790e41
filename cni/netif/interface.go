package netif

import (
	"fmt"
	"strings"
)

// Interface is a handle on one interface of a [Namespace]. It finds the interface by its index, so it
// follows a renamed interface and never reaches another one that later gets the name. The error for
// a deleted interface matches [ErrNotFound].
//
// An Interface is a value without resources of its own, and as safe for concurrent use as
// its Namespace.
type Interface struct {
	in   *Namespace
	link Link // only name, index and kind are used; without an index, each call looks the name up
}

// Interface looks the interface up. The error matches [ErrNotFound] when it does not exist.
func (n *Namespace) Interface(name string) (Interface, error) {
	link, err := n.Link(name)
	return n.On(link), err
}

// On returns the handle for an interface that a method returned. It does not send a
// request to the kernel.
func (n *Namespace) On(link Link) Interface { return Interface{n, link} }

// Named returns a handle on whichever interface has the name at the time of each call, for a single
// step such as pod.Named("lo").SetUp(). For several steps use [Namespace.Interface].
func (n *Namespace) Named(name string) Interface { return n.On(Link{Name: name}) }

// Name returns the name of the interface at the time when the handle was created.
func (i Interface) Name() string { return i.link.Name }

// Index returns the index of the interface in its namespace, by which other libraries find it;
// 0 for a handle from [Namespace.Named].
func (i Interface) Index() int { return i.link.Index }

// Link reads the interface again.
func (i Interface) Link() (Link, error) {
	if i.link.Index == 0 {
		return i.in.Link(i.link.Name)
	}
	return i.in.LinkByIndex(i.link.Index)
}

// CheckSetting reports why a text is not a valid setting for [Interface.Setting]; nil
// for a valid setting.
func CheckSetting(setting string) error {
	parts := strings.Split(setting, "/")
	wellFormed := len(parts) == 3 &&
		(parts[0] == "ipv4" || parts[0] == "ipv6") &&
		(parts[1] == "conf" || parts[1] == "neigh")
	if !wellFormed {
		return fmt.Errorf(`is not a setting of an interface; write it as "ipv4/conf/rp_filter" or "ipv6/neigh/gc_stale_time"`)
	}

	for _, c := range parts[2] {
		if (c < 'a' || c > 'z') && (c < '0' || c > '9') && c != '_' {
			return fmt.Errorf("contains %q after the second slash", c)
		}
	}
	if parts[2] == "" {
		return fmt.Errorf("has no name after the second slash")
	}
	return nil
}

// settingKey returns the path of a setting below /proc/sys. Names of interfaces may
// contain dots, so the separators are slashes.
func settingKey(name, setting string) (string, error) {
	if err := CheckName(name); err != nil {
		return "", fmt.Errorf("interface name %q: %w", name, err)
	}
	if err := CheckSetting(setting); err != nil {
		return "", fmt.Errorf("setting %q: %w", setting, err)
	}

	last := strings.LastIndexByte(setting, '/')
	return "net/" + setting[:last+1] + name + setting[last:], nil
}

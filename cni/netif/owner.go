package netif

import (
	"fmt"
	"strings"
)

const maxAlias = 255 // bytes; IFALIASZ with its zero byte is 256

// Owner is the attachment for which a plugin created an interface of the host. Its
// [Owner.Alias] marks the interface, so that DEL and GC find it without a result, without
// the container's namespace and after the plugin was killed. `ip link` shows the alias.
type Owner struct {
	Plugin      string // a short name of the plugin, which distinguishes its aliases from those of other plugins
	Network     string // the name of the network configuration
	ContainerID string
	IfName      string // in the container
}

// Alias returns the value for [Veth].Alias and [Interface.SetAlias]:
// "PLUGIN:NETWORK:CONTAINER:INTERFACE".
func (o Owner) Alias() string { return strings.Join(o.parts(), ":") }

func (o Owner) parts() []string { return []string{o.Plugin, o.Network, o.ContainerID, o.IfName} }

// Validate reports why an interface cannot have the alias: a field is empty or has a colon,
// or the fields are too long together.
func (o Owner) Validate() error {
	for i, field := range []string{"Plugin", "Network", "ContainerID", "IfName"} {
		if part := o.parts()[i]; part == "" || strings.Contains(part, ":") {
			return fmt.Errorf("owner of an interface: %s=%q is empty or has a colon", field, part)
		}
	}

	if n := len(o.Alias()); n > maxAlias {
		return fmt.Errorf("network name %q and container ID %q are together %d bytes too long for an interface alias",
			o.Network, o.ContainerID, n-maxAlias)
	}
	return nil
}

// ParseOwner is the reverse of [Owner.Alias]; ok is false for any other alias.
func ParseOwner(alias string) (o Owner, ok bool) {
	parts := strings.Split(alias, ":")
	if len(parts) != 4 {
		return Owner{}, false
	}

	o = Owner{Plugin: parts[0], Network: parts[1], ContainerID: parts[2], IfName: parts[3]}
	return o, o.Validate() == nil
}

// Stale returns the interfaces that the plugin created for attachments of the network that
// are no longer valid, for a GC to delete. It uses only Plugin and Network of the owner.
func (n *Namespace) Stale(of Owner, valid func(Owner) bool) ([]Link, error) {
	links, err := n.Links()
	if err != nil {
		return nil, err
	}

	var stale []Link
	for _, link := range links {
		o, marked := ParseOwner(link.Alias)
		if marked && o.Plugin == of.Plugin && o.Network == of.Network && !valid(o) {
			stale = append(stale, link)
		}
	}
	return stale, nil
}

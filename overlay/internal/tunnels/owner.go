package tunnels

import (
	"fmt"
	"strings"
)

// An Owner identifies a VXLAN backend whose network has no name but that of its device, which changes with the VNI.
// Its links carry it as an alternative name, because an older release must find their alias unchanged.
type Owner struct {
	Device        string // as configured
	RouteProtocol int
}

// AltName returns the alternative name for the owner's link with a tunnel, such as "cnikit.5000-proto155-v5000p4789".
func (o Owner) AltName(id ID) string {
	return fmt.Sprintf("%s-proto%d-%s", o.Device, o.RouteProtocol, id.Device())
}

// ParseOwner is the reverse of [Owner.AltName]. It reports false for any other name.
func ParseOwner(altName string) (o Owner, ok bool) {
	device, rest, _ := strings.Cut(altName, "-")
	o.Device = device

	var id ID
	_, err := fmt.Sscanf(rest, "proto%d-v%dp%d", &o.RouteProtocol, &id.VNI, &id.Port)
	return o, err == nil && o.AltName(id) == altName
}

// Owners returns the owners among a link's alternative names. It has several only while it changes hands.
func Owners(altNames []string) (owners []Owner) {
	for _, name := range altNames {
		if o, ok := ParseOwner(name); ok {
			owners = append(owners, o)
		}
	}
	return owners
}

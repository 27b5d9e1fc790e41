package segment

import (
	"crypto/sha256"
	"encoding/base32"
	"strconv"
	"strings"
)

// A link's name has 15 characters: two for its kind, three for its network and ten for its segment.
const (
	bridgeKind, deviceKind = "sb", "sv"
	networkLength          = 3
	segmentLength          = 10
)

// firstGroup begins the range of link groups that mark segments. Each network has one of 2^15.
const firstGroup = 0x5e600000

// Links names the links of one network's segments.
type Links struct{ prefix, network string } // Both are the start of the network's hash.

// Of returns the names for a network.
func Of(network string) Links {
	return Links{prefix: digest(network, networkLength), network: digest(network, networkIDLength)}
}

// digest returns the start of a text's hash, in digits and the letters a to v.
func digest(text string, length int) string {
	sum := sha256.Sum256([]byte(text))
	return strings.ToLower(base32.HexEncoding.EncodeToString(sum[:])[:length])
}

// Bridge returns the name of a segment's bridge. It doesn't depend on the VNI, so a VNI that passes to another segment
// takes no ports with it.
func (l Links) Bridge(segment string) string {
	return l.BridgePrefix() + digest(segment, segmentLength)
}

// Device returns the name of the VXLAN device on a segment's bridge.
func (l Links) Device(bridge string) string {
	return deviceKind + strings.TrimPrefix(bridge, bridgeKind)
}

// BridgeFor returns the bridge for the name of one of the network's bridges or VXLAN devices, and "" for other names.
func (l Links) BridgeFor(link string) string {
	if rest, isDevice := strings.CutPrefix(link, deviceKind); isDevice {
		link = bridgeKind + rest
	}
	if !IsBridge(link, l.Group()) {
		return ""
	}
	return link
}

// BridgePrefix returns what the names of all bridges begin with.
func (l Links) BridgePrefix() string { return bridgeKind + l.prefix }

// Group returns the link group of all bridges and their ports. Unlike an alias, a link can be created with it, and
// rules can match it on any kernel.
func (l Links) Group() uint32 {
	number, _ := strconv.ParseUint(l.prefix, 32, 16)
	return firstGroup + uint32(number)
}

// Groups returns the link groups of all networks' segments: those that equal first in the bits of mask.
func Groups() (first, mask uint32) { return firstGroup, 1<<32 - 1<<(5*networkLength) }

// IsGroup reports whether a link group marks the links of segments, in any network.
func IsGroup(group uint32) bool {
	first, mask := Groups()
	return group&mask == first
}

// IsBridge reports whether the link with this name and group is the bridge of a segment, in any network.
func IsBridge(name string, group uint32) bool {
	rest, ok := strings.CutPrefix(name, bridgeKind)
	return ok && len(rest) == networkLength+segmentLength && Links{prefix: rest[:networkLength]}.Group() == group
}

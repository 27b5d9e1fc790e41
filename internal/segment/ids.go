package segment

import "strings"

// An ID has this many characters of each hash. A tenant chooses the name of a segment, so that one needs 130 bits.
const networkIDLength, segmentIDLength = 12, 26

const aliasPrefix = "cnikit segment "

// An ID identifies a segment among those of all networks, which the short name of a link cannot do. The segment's
// bridge, device and ports all record it. It has the form BRIDGE.NETWORK.SEGMENT, and ends in two hashes.
type ID string

// ID returns the ID of a segment.
func (l Links) ID(segment string) ID {
	return ID(l.Bridge(segment) + "." + l.network + "." + digest(segment, segmentIDLength))
}

// Owns reports whether an ID is that of one of the network's segments.
func (l Links) Owns(id ID) bool {
	return strings.HasPrefix(string(id), id.Bridge()+"."+l.network+".")
}

// Bridge returns the name of the segment's bridge.
func (id ID) Bridge() string {
	bridge, _, _ := strings.Cut(string(id), ".")
	return bridge
}

// String returns only the bridge, by which an operator finds the segment.
func (id ID) String() string { return id.Bridge() }

// Alias returns the alias of the segment's bridge and device. The label is for people, and may have 180 bytes.
func (id ID) Alias(label string) string { return aliasPrefix + string(id) + " " + label }

// ParseAlias is the reverse of [ID.Alias]. It returns no ID for any other alias.
func ParseAlias(alias string) (_ ID, label string) {
	rest, marked := strings.CutPrefix(alias, aliasPrefix)
	if !marked {
		return "", ""
	}
	id, label, _ := strings.Cut(rest, " ")
	return ID(id), label
}

// PortName returns the alternative name by which a port records its segment, so that it returns to no other one after
// the bridge was deleted.
func (id ID) PortName(port string) string { return string(id) + "-" + port }

// OfPort returns the segment of this network that a port's alternative names record, or "".
func (l Links) OfPort(altNames []string) ID {
	for _, name := range altNames {
		if id, _, _ := strings.Cut(name, "-"); l.Owns(ID(id)) {
			return ID(id)
		}
	}
	return ""
}

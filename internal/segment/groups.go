package segment

// Groups returns the link groups of all networks' segments: those that equal first in the bits of mask.
func Groups() (first, mask uint32) { return firstGroup, 1<<32 - 1<<(5*networkLength) }

// IsGroup reports whether a link group marks the links of segments, in any network.
func IsGroup(group uint32) bool {
	first, mask := Groups()
	return group&mask == first
}

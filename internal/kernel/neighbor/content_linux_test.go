package neighbor

import (
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// A plugin may add a port between the reads of two sets. The agent keeps only the elements that Owners accounts for.
func TestOwnersCoverAPartlyReadPort(t *testing.T) {
	read := Content{}
	read.Restrict("veth1", []netip.Addr{netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("fd00::2")})

	sets := slices.Concat(setNames())
	for _, missed := range sets {
		maps.DeleteFunc(read, func(e element, _ bool) bool { return e.set == missed })

		kept := Content{}
		for port, own := range read.Owners() {
			kept.Restrict(port, own)
		}
		require.Empty(t, read.without(kept, sets), "added after the read of %s", missed)
	}
}

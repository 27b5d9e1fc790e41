package pods

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestIsStranded(t *testing.T) {
	dualStack := []netip.Prefix{netip.MustParsePrefix("10.244.1.0/24"), netip.MustParsePrefix("fd00:1::/64")}
	for name, c := range map[string]struct {
		ips     string
		subnets []netip.Prefix
		want    bool
	}{
		"starting":                 {"", dualStack, false},
		"older than a family":      {"10.244.1.2", dualStack, false},
		"with a VPN":               {"10.8.0.2 10.244.1.2 fd99::2", dualStack[:1], false},
		"one family has changed":   {"10.244.1.2 fd00:2::2", dualStack, true},
		"its only family has gone": {"fd00:1::2", dualStack[:1], true},
	} {
		var addrs []netip.Addr
		for ip := range strings.FieldsSeq(c.ips) {
			addrs = append(addrs, netip.MustParseAddr(ip))
		}
		assert.Equal(t, c.want, isStranded(addrs, c.subnets), name)
	}
}

package wireguard

import "net/netip"

// SampleRanges returns the ranges that have the Pod CIDRs of the tests.
func SampleRanges() []netip.Prefix {
	return []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16"), netip.MustParsePrefix("fd00:1::/32")}
}

package pair

import (
	"encoding/json"
	"net/netip"
	"slices"
)

// configuredRange has the keys of host-local, which most IPAM plugins with ranges use.
type configuredRange struct{ Subnet, Gateway string }

// subnet returns the zero Prefix for an invalid value, which the IPAM plugin refuses.
func (r configuredRange) subnet() netip.Prefix {
	subnet, _ := netip.ParsePrefix(r.Subnet)
	return subnet.Masked()
}

// gatewayAddr returns the gateway, which by default is the first address of the subnet.
func (r configuredRange) gatewayAddr() netip.Addr {
	if gateway, err := netip.ParseAddr(r.Gateway); err == nil {
		return gateway
	}
	return r.subnet().Addr().Next()
}

// configuredRanges has the ranges of a configuration.
type configuredRanges struct {
	IPAM struct {
		Subnet, Gateway string
		Ranges          [][]configuredRange
	}
	RuntimeConfig struct{ IPRanges [][]configuredRange }
}

// rangesOf ignores keys of another form.
func rangesOf(config []byte) (c configuredRanges) {
	_ = json.Unmarshal(config, &c)
	return c
}

// rangeSetsOf returns the range sets under the key "ipam".
func rangeSetsOf(config []byte) [][]configuredRange {
	ipam := rangesOf(config).IPAM
	if ipam.Subnet == "" {
		return ipam.Ranges
	}
	return append(ipam.Ranges, []configuredRange{{Subnet: ipam.Subnet, Gateway: ipam.Gateway}})
}

// subnetsOf returns the valid subnets of rangeSetsOf.
func subnetsOf(config []byte) (subnets []netip.Prefix) {
	for _, r := range slices.Concat(rangeSetsOf(config)...) {
		if subnet := r.subnet(); subnet.IsValid() {
			subnets = append(subnets, subnet)
		}
	}
	return subnets
}

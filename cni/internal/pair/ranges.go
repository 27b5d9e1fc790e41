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

// rangeSetsOf returns the range sets under the key "ipam". It returns none for keys of another form.
func rangeSetsOf(config []byte) [][]configuredRange {
	var c struct {
		IPAM struct {
			configuredRange
			Ranges [][]configuredRange
		}
	}
	_ = json.Unmarshal(config, &c)

	if c.IPAM.Subnet == "" {
		return c.IPAM.Ranges
	}
	return append(c.IPAM.Ranges, []configuredRange{c.IPAM.configuredRange})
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

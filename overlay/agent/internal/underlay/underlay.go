// Package underlay tells the planner how this host reaches the other nodes, and which networks it has itself.
package underlay

import (
	"errors"
	"flag"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
)

// Settings choose the addresses of nodes and the paths between them.
type Settings struct {
	Family string
	Within cli.Prefixes
	Link   string
	Direct string
}

// Flags defines the flags of the settings.
func (s *Settings) Flags(f *flag.FlagSet) {
	f.StringVar(&s.Family, "underlay-family", "prefer-ipv4",
		"address `family` between nodes, the same on all of them: prefer-ipv4, prefer-ipv6, ipv4 or ipv6")
	f.Var(&s.Within, "underlay-cidrs", "reach each node at its address in these `prefixes`, separated by commas, "+
		"in order of preference (default: its first address)")
	f.StringVar(&s.Link, "underlay-interface", "", "`name` of the interface that leads to the other nodes; "+
		"the agent advertises its addresses, or else uses its subnets as -underlay-cidrs")
	f.StringVar(&s.Direct, "direct", "never",
		"`when` packets bypass the tunnel, the same on all nodes: never, same-link or always")
}

func families() map[string]overlay.Family {
	return map[string]overlay.Family{
		"prefer-ipv4": overlay.PreferIPv4, "prefer-ipv6": overlay.PreferIPv6,
		"ipv4": overlay.OnlyIPv4, "ipv6": overlay.OnlyIPv6,
	}
}

// Validate returns an error for the first invalid flag.
func (s Settings) Validate() error {
	switch _, known := families()[s.Family]; {
	case !known:
		return cli.Invalid("-underlay-family", s.Family, "is not known", "use prefer-ipv4, prefer-ipv6, ipv4 or ipv6")
	case !slices.Contains([]string{"never", "same-link", "always"}, s.Direct):
		return cli.Invalid("-direct", s.Direct, "is not known", "use never, same-link or always")
	case s.Link != "" && len(s.Within) > 0:
		return errors.New("-underlay-interface: has no meaning with -underlay-cidrs; leave out one of the two")
	}
	return nil
}

// Policy returns the policy of the planner for addresses in these prefixes.
func (s Settings) Policy(within []netip.Prefix) overlay.Policy {
	return overlay.Policy{
		DirectOnLink: s.Direct == "same-link", AlwaysDirect: s.Direct == "always",
		Address: &overlay.AddressPolicy{Family: families()[s.Family], Within: within},
	}
}

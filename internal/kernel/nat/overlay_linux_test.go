package nat_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/test/guest"
)

// If the kernel's form of a rule counted as a change, an agent would write its rules for ever.
func TestOverlayFindsItsRules(t *testing.T) {
	c := nat.OverlayConfig{
		Network: "net", Tunnel: nat.Tunnel{Port: 4789, VNI: 5000}, Others: []nat.Tunnel{{Port: 8472, VNI: 1}},
		BlockBits: [2]int{24, 64}, Inside: []string{"cni0"}, Address: netip.MustParseAddr("192.0.2.1"),
		Uplink: "eth0", PeerPorts: []int{51820}, MasqueradedNode: netip.MustParseAddr("192.0.2.1"), Device: "tunnel",
		Sources: []nat.SourceRoute{
			{Link: "eth0", To: netip.MustParsePrefix("192.0.2.0/24")},
			{Link: "eth0", To: netip.MustParsePrefix("0.0.0.0/0"), Source: netip.MustParseAddr("198.51.100.1")},
			{Link: "eth0", To: netip.MustParsePrefix("2000::/3"), Source: netip.MustParseAddr("2001:db8::1")},
		},
	}
	for i := range 4 { // up to the most rules that package filter asks for, which must fit into one transaction
		c.Others, c.Inside = append(c.Others, nat.Tunnel{Port: 9000 + i, VNI: 1}),
			append(c.Inside, fmt.Sprint("a", i), fmt.Sprint("b", i))
	}
	for i := range 29 {
		c.Sources = append(c.Sources,
			nat.SourceRoute{Link: fmt.Sprint("eth", i), To: c.Sources[2].To, Source: c.Sources[2].Source})
	}
	var before, after bool
	var uplinks []string
	require.NoError(t, newSpace(t).Do(func() error {
		o, err := nat.OpenOverlay(c)
		if err != nil {
			return err
		}
		defer o.Close()
		if before, err = o.HasRules(); err != nil {
			return err
		}
		if err := o.WriteRules(); err != nil {
			return err
		}
		for _, names := range [][]string{{"eth0", "gone"}, {"lo", "eth0"}} {
			if err := o.SetUplinks(names); err != nil {
				return err
			}
		}
		if uplinks, err = o.Uplinks(); err != nil {
			return err
		}
		after, err = o.HasRules()
		return err
	}))
	require.False(t, before)
	require.True(t, after)
	require.Equal(t, []string{"eth0", "lo"}, uplinks)
}

func TestInGuests(t *testing.T) {
	for _, kernel := range guest.Sample(t) {
		t.Run(kernel, func(t *testing.T) {
			modules := []string{"veth", "nft_chain_nat", "nft_masq", "nft_nat", "nft_ct", "nft_fib_inet"}
			if kernel == "6.1" || kernel == "6.12" { // their nf_tables needs it, but modules.dep does not list it
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			guest.Test(t, "^TestOverlayFindsItsRules$", guest.Options{Kernel: kernel, Modules: modules})
		})
	}
}

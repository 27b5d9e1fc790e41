package hostfirewall_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
)

func TestNeedsBridge(t *testing.T) {
	testenv.Kernel(t, testenv.Veth, testenv.Bridge)
	t.Parallel()
	podCIDRs := []netip.Prefix{netip.MustParsePrefix("10.244.1.0/24"), netip.MustParsePrefix("fd00:1::/64")}
	const replies = "-A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT; "
	for rules, want := range map[string]bool{
		"-P INPUT ACCEPT": false,
		"-P INPUT DROP":   false,
		"-P INPUT DROP; -A INPUT -i cni0 -j ACCEPT":                                                        true,
		"-P INPUT DROP; -A INPUT -i cni0 -j ACCEPT; -A INPUT -i veth+ -j ACCEPT":                           false,
		"-P INPUT DROP; -A INPUT -s PODS -j ACCEPT; -A INPUT -i cni0 -j ACCEPT":                            false,
		"-P INPUT DROP; -A INPUT -p udp --dport 9 -j ACCEPT; -A INPUT -i cni0 -p udp --dport 53 -j ACCEPT": true,
		"-P OUTPUT DROP; -A OUTPUT -o cni0 -j ACCEPT":                                                      true,
		"-A FORWARD -i cni0 -j ACCEPT; -A FORWARD -d PODS -j ACCEPT; -A FORWARD -j REJECT":                 true,
		replies + "-A FORWARD -s PODS -j ACCEPT; -A FORWARD -o cni0 -j ACCEPT; -A FORWARD -j REJECT":       true,
		"-A FORWARD -s PODS -j ACCEPT; -A FORWARD -d PODS -j ACCEPT; -A FORWARD -j REJECT":                 false,
		"-A FORWARD -i eth0 -j ACCEPT; -A FORWARD -o eth0 -j ACCEPT; -A FORWARD -i tunnel -j ACCEPT; " +
			"-A FORWARD -o tunnel -j ACCEPT; -A FORWARD -j REJECT": true,

		// Our own rules replace this policy, but not for external hosts on a closed host.
		"-P FORWARD DROP; -A FORWARD -i cni0 -j ACCEPT; -A FORWARD -o cni0 -j ACCEPT": false,
		"-P FORWARD DROP; -P INPUT DROP; -A FORWARD -o cni0 -j ACCEPT":                true,
	} {
		for tool, pods := range map[string]string{"iptables": "10.244.0.0/16", "ip6tables": "fd00::/16"} {
			t.Run(tool+" "+rules, func(t *testing.T) {
				t.Parallel()
				h := rig.NewHost(t)
				h.IP("link add eth0 up type veth peer name wire", "link set wire up",
					"address add 192.0.2.1/24 dev eth0", "address add 2001:db8::1/64 dev eth0 nodad")
				h.Run(tool + " " + strings.NewReplacer("; ", "; "+tool+" ", "PODS", pods).Replace(rules))

				network := hostfirewall.Network{
					NetNS: h.Path(), AcceptsForward: true, Masquerades: true, Tunnel: hostfirewall.Tunnel{Device: "tunnel"},
				}
				needs, err := hostfirewall.NeedsBridge(network, "cni0", podCIDRs)
				require.NoError(t, err)
				require.Equal(t, want, needs)
			})
		}
	}
}

package pair_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// The reference plugin firewall takes the first interface for the one to isolate.
func TestTheResultOmitsLoopback(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		for i, c := range []struct {
			interfaces, ips string
			kept, owners    []string // of these
		}{
			{
				interfaces: `{"name": "lo", "sandbox": "/c"}`,
				ips:        `{"address": "127.0.0.1/8", "interface": 0}, {"address": "::1/128", "interface": 0}`,
			},
			{
				interfaces: `{"name": "lo", "sandbox": "/c"}, {"name": "tap0", "sandbox": "/c"}`,
				ips:        `{"address": "127.0.0.1/8", "interface": 0}, {"address": "192.0.2.7/32", "interface": 1}`,
				kept:       []string{"tap0"}, owners: []string{"tap0"},
			},
			{
				interfaces: `{"name": "lo", "sandbox": "/c"}`,
				ips:        `{"address": "127.0.0.1/8", "interface": 0}, {"address": "192.0.2.7/32", "interface": 0}`,
				kept:       []string{"lo"}, owners: []string{"lo"},
			},
		} {
			p := newPod(t, 8080+i)
			n.keys = fmt.Sprintf(`, "prevResult": {"cniVersion": "1.1.0", "interfaces": [%s], "ips": [%s]}`, c.interfaces, c.ips)
			require.NoError(t, n.call(n.kind, cni.CommandAdd, p))
			result, err := cni.ParseResult(p.result, "")
			require.NoError(t, err)

			var names, owners []string
			for _, link := range result.Interfaces {
				names = append(names, link.Name)
			}
			for _, ip := range result.IPs {
				owners = append(owners, names[*ip.Interface])
			}

			want := c.kept
			if n.kind == "bridge" {
				want = append(want, "cni0")
			}
			require.Equal(t, append(want, netif.HostName(p.id(), "eth0"), "eth0"), names)
			require.Equal(t, append(c.owners, "eth0", "eth0"), owners)
		}
	})
}

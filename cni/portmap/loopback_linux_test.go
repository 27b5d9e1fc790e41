package portmap_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// Another program may have flushed the route to the container, which a node agent then restores.
func TestLoopbackWorksOnceTheRouteIsBack(t *testing.T) {
	for attachment, link := range map[string]string{"bridge": "cni0", "ptp": "vetha"} {
		for name, remaining := range map[string]string{
			"no route":             "198.51.100.0/24 via 192.0.2.9",
			"the default route":    "default via 192.0.2.9",
			"an unreachable route": "unreachable 10.1.0.0/16",
		} {
			t.Run(attachment+"/"+name, func(t *testing.T) {
				t.Parallel()
				n := newNode(t)
				c := n.container(t, "a", "10.1.0.5/24")
				c.serve(t, 80)

				if attachment == "ptp" {
					n.ns.IP("link set vetha nomaster", "address add 10.1.0.1/32 dev vetha")
				}
				n.ns.IP("route del 10.1.0.0/24", "route add "+remaining)
				n.must(t, cni.CommandAdd, c, mapped("8080:80"))

				n.ns.IP("route add 10.1.0.0/24 dev " + link)
				n.must(t, cni.CommandCheck, c, mapped("8080:80"))
				answer, err := n.ask("tcp", "127.0.0.1:8080")
				require.NoError(t, err)
				require.Equal(t, "a 10.1.0.1", answer)

				n.must(t, cni.CommandDel, c)
				for _, link := range []string{link, "uplink"} {
					value, err := n.Named(link).Setting("ipv4/conf/route_localnet")
					require.NoError(t, err)
					require.Equal(t, "0", value, link)
				}
			})
		}
	}
}

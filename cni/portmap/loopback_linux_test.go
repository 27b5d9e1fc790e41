package portmap_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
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

// A node with ptp has an interface for each container, and a GC deletes the containers one by one.
func TestADELThatClosesItsOwnLinkLooksAtNoOther(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	containers, links := map[string]*space{}, map[string]string{}
	for i, id := range []string{"deleted", "dead", "last"} {
		ip := fmt.Sprint("10.1.0.", 5+i)
		containers[id], links[id] = n.container(t, id, ip+"/24"), netif.HostName(id, "eth0")
		n.ns.IP("link set veth"+id+" down nomaster", "link set veth"+id+" name "+links[id]+" up",
			"route add "+ip+" dev "+links[id])
		n.must(t, cni.CommandAdd, containers[id], mapped(fmt.Sprint(8080+i, ":80")))
	}
	n.ns.IP("link del " + links["dead"])

	n.must(t, cni.CommandDel, containers["deleted"])
	require.ElementsMatch(t, []string{links["dead"], links["last"]}, n.openedLinks(t))
	value, err := n.Named(links["deleted"]).Setting("ipv4/conf/route_localnet")
	require.NoError(t, err)
	require.Equal(t, "0", value)

	valid := []cni.Attachment{{ContainerID: "last", IfName: "eth0"}}
	n.must(t, cni.CommandGC, nil, map[string]any{"cni.dev/valid-attachments": valid})
	require.Equal(t, []string{links["last"]}, n.openedLinks(t))

	// The last mapping's DEL also closes a bridge that has stayed open for it.
	bridged := n.container(t, "bridged", "10.1.0.9/24")
	n.must(t, cni.CommandAdd, bridged, mapped("9090:80"))
	n.must(t, cni.CommandDel, bridged)
	require.ElementsMatch(t, []string{"cni0", links["last"]}, n.openedLinks(t))

	n.must(t, cni.CommandDel, containers["last"])
	require.Empty(t, n.openedLinks(t))
}

// openedLinks returns the interfaces on which the table says that the plugin has enabled route_localnet.
func (n *node) openedLinks(t *testing.T) (links []string) {
	require.NoError(t, n.ns.Do(func() error {
		ports, err := nat.OpenPortMap()
		if err != nil {
			return err
		}
		defer ports.Close()

		links, _, err = ports.Opened()
		return err
	}))
	return links
}

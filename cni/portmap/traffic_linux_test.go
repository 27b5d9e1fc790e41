package portmap_test

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/cni"
)

// TestTraffic reaches a container at ports of its node, from all possible places.
func TestTraffic(t *testing.T) {
	t.Parallel()
	// A filter for bridges sends packets to neighbors without the node's routing, and returns them to their origin only
	// in hairpin mode.
	for name, filtered := range map[string]bool{"bridge with a filter": true, "plain bridge": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testTraffic(t, filtered)
		})
	}
}

func testTraffic(t *testing.T, filtered bool) {
	n := newNode(t)
	n.filterBridge(t, filtered)
	a, b := n.container(t, "a", "10.1.0.5/24", "fd01::5/64"), n.container(t, "b", "10.1.0.6/24", "fd01::6/64")
	a.serve(t, 80)
	n.must(t, cni.CommandAdd, a, mapped("8080:80", "8080:80/udp"))
	n.must(t, cni.CommandCheck, a, mapped("8080:80", "8080:80/udp"))
	for _, network := range []string{"tcp", "udp"} {
		for _, test := range []struct {
			name string
			from *space
			addr string
			want string
		}{
			{"node, loopback", n.space, "127.0.0.1:8080", "a 10.1.0.1"},
			{"node, own address", n.space, "192.0.2.1:8080", "a 192.0.2.1"},
			{"node, own address, IPv6", n.space, "[2001:db8::1]:8080", "a 2001:db8::1"},
			{"other machine", n.world, "192.0.2.1:8080", "a 192.0.2.9"},
			{"other machine, IPv6", n.world, "[2001:db8::1]:8080", "a 2001:db8::9"},
			{"neighbour", b, "192.0.2.1:8080", "a 10.1.0.1"},
			{"neighbour, gateway", b, "10.1.0.1:8080", "a 10.1.0.1"},
			{"neighbour, IPv6", b, "[2001:db8::1]:8080", "a fd01::1"},
			{"itself", a, "192.0.2.1:8080", "a 10.1.0.1"},
			{"itself, IPv6", a, "[2001:db8::1]:8080", "a fd01::1"},
		} {
			t.Run(network+"/"+test.name, func(t *testing.T) {
				t.Parallel()
				got, err := test.from.ask(network, test.addr)
				assert.NoError(t, err)
				assert.Equal(t, test.want, got)
			})
		}
	}
}

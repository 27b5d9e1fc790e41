package repair_test

import (
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
)

// startVM moves a pod's IPs to a namespace behind the pod's own bridge, as KubeVirt does. It speaks only when asked.
func (n *node) startVM(p *pod, mac net.HardwareAddr) *pod {
	n.t.Helper()
	vm := n.newPod(p.id + "-vm")
	vm.Addrs = p.Addrs
	p.IP("addr flush dev eth0", "link add inner type bridge mcast_snooping 0", "link set inner addrgenmode none",
		fmt.Sprintf("link add tap0 type veth peer name eth0 address %s netns %s", mac, vm.id),
		"link set tap0 addrgenmode none", "link set tap0 master inner up", "link set eth0 master inner",
		"link set eth0 type bridge_slave learning off", "link set inner up")
	vm.IP("link set eth0 addrgenmode none")
	n.silence(vm)
	vm.Up("eth0", p.Addrs[0].String()+"/24", p.Addrs[1].String()+"/64")
	return vm
}

// silence keeps a namespace from sending what the bridge could learn by chance: router solicitations, multicast reports
// and probes of its neighbors.
func (n *node) silence(p *pod) {
	n.t.Helper()
	p.In(func() error {
		for key, value := range map[string]string{
			"ipv6/conf/eth0/router_solicitations":              "0",
			"ipv6/conf/eth0/mldv2_unsolicited_report_interval": "1",
			"ipv4/neigh/eth0/delay_first_probe_time":           "3600",
			"ipv6/neigh/eth0/delay_first_probe_time":           "3600",
		} {
			require.NoError(n.t, os.WriteFile("/proc/sys/net/"+key, []byte(value), 0))
		}
		return nil
	})
}

// The bridge doesn't learn a MAC address that is pinned to another port, and clients keep sending to it.
func TestAMACAddressIsFoundAfterItsFormerPodHasGone(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		stop := n.keep()
		client := n.attach("client")
		behindBridge := func(p *pod, mac net.HardwareAddr) { n.startVM(p, mac) }

		for i, c := range []struct {
			name    string
			use     func(*pod, net.HardwareAddr)
			asks    *pod
			restart bool
		}{
			{name: "a VM with a client on another node", use: behindBridge, asks: n.far},
			{name: "a VM with a client on the bridge", use: behindBridge, asks: client},
			{name: "a DEL while the keeper is down", use: behindBridge, asks: client, restart: true},
			{name: "the pod's own link", asks: client, use: func(p *pod, mac net.HardwareAddr) {
				n.silence(p)
				p.IP("link set eth0 address " + mac.String())
			}},
		} {
			t.Log(c.name)
			mac := net.HardwareAddr{2, 0, 0, 0, 0, byte(i)}
			old, successor := n.attach(fmt.Sprint("old", i)), n.attach(fmt.Sprint("new", i))
			n.speakAs(old, client, mac)
			n.awaitPin(old.port, mac)
			n.awaitPin(successor.port, successor.mac())

			c.use(successor, mac)
			n.resolve(c.asks, successor, mac)
			require.Equal(t, []string{old.id}, n.receivers(client, mac, old, successor))

			if c.restart {
				stop()
			}
			n.detach(old)
			if c.restart {
				stop = n.keep()
			}

			// Without help, a client gives up on the address after 20 seconds or more.
			require.Eventually(t, func() bool { return len(n.receivers(client, mac, successor)) > 0 },
				15*time.Second, 10*time.Millisecond, c.name)
			n.awaitPin(successor.port, mac)
			n.reach(client, successor)
		}
	})
}

// resolve makes a client send to a pod's IPs, and waits until the last hop knows their MAC address.
func (n *node) resolve(client, to *pod, mac net.HardwareAddr) {
	n.t.Helper()
	for _, addr := range to.Addrs {
		rig.Await(n.t, addr.String()+" is resolved", func() bool {
			client.In(func() error {
				conn, err := net.Dial("udp", net.JoinHostPort(addr.String(), "9"))
				if err != nil {
					return err
				}
				defer conn.Close()
				_, err = conn.Write([]byte("?"))
				return err
			})

			show := []string{"neigh show " + addr.String()}
			return strings.Contains(batch(n.t, show)+batch(n.t, show, "-netns", client.id), mac.String())
		})
	}
}

// A floating address is in no lease, so only the node's neighbor entry leads to it.
func TestTheNodeForgetsTheMACAddressesOfADeletedPod(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()
		old, other := n.attach("old"), n.attach("other")
		n.awaitPin(old.port, old.mac())
		n.ip(fmt.Sprintf("neigh add 198.51.100.7 lladdr %s nud reachable dev cni0", old.mac()),
			fmt.Sprintf("neigh add 198.51.100.8 lladdr %s nud permanent dev cni0", old.mac()),
			fmt.Sprintf("neigh add 198.51.100.9 lladdr %s nud reachable dev cni0", other.mac()))

		n.detach(old)
		rig.Await(t, "the entry is gone", func() bool { return n.ip("neigh show 198.51.100.7") == "" })
		require.NotEmpty(t, n.ip("neigh show 198.51.100.8"))
		require.NotEmpty(t, n.ip("neigh show 198.51.100.9"))
		require.Empty(t, n.ip("neigh show "+other.Addrs[0].String()), "an ordinary pod needs no broadcast")
	})
}

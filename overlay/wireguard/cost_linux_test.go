package wireguard_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

// TestCostsInGuest runs the benchmarks with the kernel's device. The clock of this guest counts instructions, so its
// ratios do not depend on the load of the machine.
func TestCostsInGuest(t *testing.T) {
	testenv.Soak(t, "overlay")
	result, err := guest.Run(t, guest.Options{
		Kernel: "6.12", Host: true, Memory: 1024, Timeout: 30 * time.Minute, Program: testenv.BuildTest(t),
		Args: []string{"-test.run=^$", "-test.bench=.", "-test.benchtime=1x"},
	})
	require.NoError(t, err)
	t.Logf("%s", result.Output)
	require.Zero(t, result.Status)
	ratios := regexp.MustCompile(`(\S+) (\w+5000/\w+|backend/hand)`).FindAllStringSubmatch(string(result.Output), -1)
	require.Len(t, ratios, 4)
	for _, r := range ratios {
		ratio, err := strconv.ParseFloat(r[1], 64)
		require.NoError(t, err)
		if r[2] == "backend/hand" {
			assert.Greater(t, ratio, 0.8, r[2])
		} else {
			assert.Less(t, ratio, 2.0, r[2])
		}
	}
}

// samples has measurements by name.
type samples map[string][]float64

func (s samples) median(name string) float64 {
	return slices.Sorted(slices.Values(s[name]))[len(s[name])/2]
}

func (s samples) report(b *testing.B, unit string, ratios ...[2]string) {
	b.ReportMetric(0, "ns/op")
	for name := range s {
		b.ReportMetric(s.median(name), unit+"-"+name)
	}
	for _, r := range ratios {
		b.ReportMetric(s.median(r[0])/s.median(r[1]), r[0]+"/"+r[1])
	}
}

// distant returns a node that the test's nodes do not have a route to.
func distant(t testing.TB, i int) overlay.Node {
	return overlay.Node{
		Name: fmt.Sprint("distant", i), UID: fmt.Sprint("distant", i),
		Addresses: []string{fmt.Sprintf("198.18.%d.%d", i/250, 1+i%250)},
		PodCIDRs:  []string{fmt.Sprintf("10.%d.%d.0/24", 64+i/256, i%256), fmt.Sprintf("fd00:2:%x::/64", i)},
		Data:      map[string]string{wireguard.PublicKeyData: newKey(t).String()},
	}
}

// BenchmarkOneNode measures from the event of a source to the end of the last write.
func BenchmarkOneNode(b *testing.B) {
	const large = 5000
	costs, added, changed := samples{}, distant(b, large), distant(b, large+1)
	changed.Name, changed.UID, changed.PodCIDRs = added.Name, added.UID, added.PodCIDRs // another address and key
	var cycles []func()
	for _, size := range []int{100, large} {
		c := newCluster(b)
		n, nodes, written := c.addAt(c.underlay, "192.0.2.1/24"), c.records(), make(chan time.Time, 1<<10)
		for i := range size {
			nodes = append(nodes, distant(b, i))
		}
		n.run(reconcile.Options{Timeout: rig.Patience, OnRound: func(r reconcile.Round) {
			if r.Applied+r.Deleted > 0 {
				written <- time.Now()
			}
		}})
		n.agent.Tracker.Replace(nodes)
		n.wait()
		event := func(name string, do func()) {
			time.Sleep(2 * stagger) // the handshake is not a part of the next event
			for len(written) > 0 {
				<-written
			}
			began := time.Now()
			do()
			n.agent.Tracker.Flush()
			name = fmt.Sprint(name, size)
			costs[name] = append(costs[name], float64((<-written).Sub(began).Microseconds()))
		}
		cycles = append(cycles, func() {
			event("add", func() { n.agent.Tracker.Upsert(added) })
			event("change", func() { n.agent.Tracker.Upsert(changed) })
			event("remove", func() { n.agent.Tracker.Delete(added.Name) })
		})
	}
	for b.Loop() {
		for i := range 10 {
			cycles[i%2]()
		}
	}
	costs.report(b, "µs", [2]string{"add5000", "add100"}, [2]string{"change5000", "change100"},
		[2]string{"remove5000", "remove100"})
}

const stagger = 50 * time.Millisecond

// BenchmarkThroughput sends TCP between pods over the backend and over a link as wg-quick would make it.
// A second link by hand shows the noise.
func BenchmarkThroughput(b *testing.B) {
	c, _, _ := pair(b)
	clusters, rates := map[string]*cluster{"backend": c, "hand": byHand(b), "hand2": byHand(b)}, samples{}
	for b.Loop() {
		for range 5 {
			for name, c := range clusters {
				rates[name] = append(rates[name], c.stream(500*time.Millisecond))
			}
		}
	}
	rates.report(b, "Mbit/s", [2]string{"backend", "hand"}, [2]string{"hand2", "hand"})
}

func byHand(b *testing.B) *cluster {
	c := newCluster(b)
	keys, port := []wgtypes.Key{newKey(b), newKey(b)}, wireguard.DefaultPort
	for i, n := range []*node{c.add(), c.add()} {
		name, pods := n.config.Device, ipNet(fmt.Sprintf("10.1.%d.0/24", 2-i))
		if n.config.Userspace != "" {
			cmd := exec.Command(n.config.Userspace, name)
			cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // as the backend does: the scheduler groups by session
			require.NoError(b, n.Do(cmd.Run))
		} else {
			require.NoError(b, n.Conn.AddLink(&netlink.Wireguard{LinkAttrs: netlink.LinkAttrs{Name: name, TxQLen: -1}}))
		}
		link := n.Link(name)
		b.Cleanup(func() { require.NoError(b, n.Conn.DelLink(link)) })
		n.configure(wgtypes.Config{PrivateKey: &keys[i], ListenPort: &port, Peers: []wgtypes.PeerConfig{{
			PublicKey: keys[1-i].PublicKey(), AllowedIPs: []net.IPNet{*pods},
			Endpoint: &net.UDPAddr{IP: net.IPv4(192, 0, 2, byte(2-i)), Port: port},
		}}})
		n.Up(name, fmt.Sprintf("10.1.%d.0/32", i+1))
		require.NoError(b, n.Conn.SetMTU(link, 1440))
		require.NoError(b, n.Conn.SetUp(link))
		require.NoError(b, n.Conn.AddRoute(&netlink.Route{Dst: pods, LinkIndex: link.Attrs().Index}))
	}
	rig.Retry(b, "the link works", func() error { return ping(c.nodes[0].pod, c.nodes[1].pods[0], 0) })
	return c
}

// stream returns the Mbit/s from the first pod to the second.
func (c *cluster) stream(duration time.Duration) float64 {
	var listener net.Listener
	var client net.Conn
	at := netip.AddrPortFrom(netip.MustParseAddr(c.nodes[1].pods[0]), 0).String()
	require.NoError(c.t, c.nodes[1].pod.Do(func() (err error) { listener, err = net.Listen("tcp", at); return err }))
	defer func() { _ = listener.Close() }()
	require.NoError(c.t, c.nodes[0].pod.Do(func() (err error) {
		client, err = net.Dial("tcp", listener.Addr().String())
		return err
	}))
	server, err := listener.Accept()
	require.NoError(c.t, err)
	began, sent := time.Now(), make(chan error, 1)
	go func() {
		var err error
		for chunk := make([]byte, 64<<10); err == nil && time.Since(began) < duration; {
			_, err = client.Write(chunk)
		}
		sent <- errors.Join(err, client.Close())
	}()
	size, err := io.Copy(io.Discard, server)
	rate := 8 * float64(size) / 1e6 / time.Since(began).Seconds()
	require.NoError(c.t, errors.Join(err, <-sent, server.Close()))
	return rate
}

package vxlan_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// These tests run the code of the guide "Port an existing network", as a process on each node.

// A project is a network with an old release, which is a few commands, and a new one, which is the guide's code.
type project struct {
	device    string
	settings  string                         // of the device, for "ip link add"
	addresses func(*node) []netip.Prefix     // the tunnel IPs, with the masks that the old release gives them
	direct    bool                           // the routes to pods bypass the tunnel
	records   func(nodes []*node) (list any) // the project's own objects
	exit      *node                          // the target of the default routes in table 702; may be nil
}

func macOfProject(n *node) overlay.MAC { return overlay.MAC{0x0a, 0x77, 0, 0, 0, n.number()} }

func (n *node) number() byte { return n.peer.Underlay.As4()[3] }

// startOld does what the old release does at each start: it creates what is missing, and replaces its entries and
// any address with another mask.
func (p project) startOld(n *node, nodes []*node) {
	n.T.Helper()
	n.Forward()
	if _, err := n.Conn.Link(p.device); err != nil {
		n.IP(fmt.Sprintf("link add %s address %v %s local %v", p.device, macOfProject(n), p.settings, n.peer.Underlay))
	}

	commands := []string{"link set " + p.device + " up"}
	add := func(format string, args ...any) { commands = append(commands, fmt.Sprintf(format, args...)) }
	present := n.IP("address show dev " + p.device)
	for _, a := range p.addresses(n) {
		if unmasked := netip.PrefixFrom(a.Addr(), a.Addr().BitLen()); strings.Contains(present, " "+unmasked.String()) {
			n.IP(fmt.Sprintf("address del %v dev %s", unmasked, p.device)) // the last IPv4 address takes the routes along
		}
		add("address replace %v dev %s", a, p.device)
	}

	for _, other := range nodes {
		if other == n {
			continue
		}
		n.Run(fmt.Sprintf("bridge fdb replace %v dev %s dst %v", macOfProject(other), p.device, other.peer.Underlay))

		for family, a := range p.addresses(other) {
			add("neigh replace %v lladdr %v dev %s", a.Addr(), macOfProject(other), p.device)
			if p.direct {
				add("route replace %v via %v", other.peer.PodCIDRs[family], other.peer.Address(a.Addr()))
			} else {
				add("route replace %v via %v dev %s onlink", other.peer.PodCIDRs[family], a.Addr(), p.device)
			}
			if other == p.exit {
				add("route replace default via %v dev %s table 702", a.Addr(), p.device)
			}
		}
	}
	n.IP(commands...)
}

const releaseVariable = "CNIKIT_TEST_RELEASE" // the name of the node on which this process is the new release

// A release is the process of the new release on one node.
type release struct {
	t       testing.TB
	process *cnitest.Cmd
	input   io.WriteCloser
	answers *bufio.Reader
}

// startNew runs the calling test again, as the new release.
func startNew(n *node) *release {
	t := n.T
	t.Helper()
	only := "^" + strings.ReplaceAll(t.Name(), "/", "$/^") + "$"
	r := &release{t: t, process: n.Command(context.WithoutCancel(t.Context()), os.Args[0], "-test.run="+only)}
	r.process.Env = append(os.Environ(), releaseVariable+"="+n.peer.Name, "GORACE=atexit_sleep_ms=0")
	r.process.Stderr = os.Stderr

	input, err := r.process.StdinPipe()
	require.NoError(t, err)
	output, err := r.process.StdoutPipe()
	require.NoError(t, err)
	r.input, r.answers = input, bufio.NewReader(output)

	require.NoError(t, r.process.Start())
	t.Cleanup(r.stop)
	return r
}

// reconcile returns when the release has reconciled a list.
func (r *release) reconcile(list any) {
	r.t.Helper()
	require.NoError(r.t, json.NewEncoder(r.input).Encode(list))
	answer, err := r.answers.ReadString('\n')
	require.NoError(r.t, err, answer)
	if answer != "<nil>\n" {
		_ = r.input.Close()
		rest, _ := io.ReadAll(r.answers)
		r.t.Fatalf("the release has failed: %s%s", answer, rest)
	}
}

func (r *release) stop() {
	if r.process.ProcessState != nil {
		return
	}

	_ = r.input.Close()
	rest, _ := io.ReadAll(r.answers)
	assert.NoError(r.t, r.process.Wait(), "%s", rest)
}

type reconciler interface {
	Start(context.Context) error
	Reconcile(context.Context) error
}

// beRelease is the main function of the new release. It reconciles each list on its input, and prints the result.
func beRelease[T any](t *testing.T, name string, policy overlay.Policy,
	build func(overlay.RunOptions, func(context.Context) ([]T, error)) (reconciler, error),
) {
	require.NoError(t, handOver(routeProtocol, isOld))

	var list []T
	c, err := build(overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: name}, Policy: policy},
		Engine:  reconcile.Options{HoldFor: 100 * time.Millisecond},
	}, func(context.Context) ([]T, error) { return list, nil })
	require.NoError(t, err)
	rig.Background(t, c.Start)

	for input := json.NewDecoder(os.Stdin); input.More(); {
		list = nil
		require.NoError(t, input.Decode(&list))
		fmt.Fprintln(os.Stdout, c.Reconcile(t.Context()))
	}
}

// addBystanders gives a node state of other programs, and returns a function that reads it.
func addBystanders(n *node) (state func() string) {
	n.IP(
		"link add other0 address "+macOfProject(n).String()+" type vxlan id 9 dstport 8472 ttl 9",
		"link set other0 addrgenmode none", "link set other0 up", "address add 203.0.113.1/24 dev other0",
		"neigh add 203.0.113.2 lladdr 02:00:00:00:00:02 dev other0",
		"route add 10.244.200.0/24 via 203.0.113.2 proto static",
		"route add fd00:10:244:200::/64 dev other0",
		"route add 10.245.1.0/24 via 203.0.113.2",
		"route add 10.244.201.0/24 via 203.0.113.2 table 100",
	)
	return func() string {
		return n.Run("ip -details address show dev other0; ip neigh show dev other0; " +
			"ip -4 route show table all dev other0; ip -6 route show table all dev other0")
	}
}

// exercise upgrades the nodes one by one and rolls the first one back, while packets flow between all pods. flows
// starts further traffic, and returns its checks. It returns the releases, of which the first has ended.
func (p project) exercise(f *fabric, flows func() (lossless []func())) []*release {
	t, first := f.t, f.nodes[0]
	var unchanged []func()
	for _, n := range f.nodes {
		p.startOld(n, f.nodes)
		bystanders := addBystanders(n)
		before, index := bystanders(), n.Link(p.device).Attrs().Index
		unchanged = append(unchanged, func() {
			assert.Equal(t, before, bystanders(), n.peer.Name)
			assert.Equal(t, index, n.Link(p.device).Attrs().Index, "%s keeps its device", n.peer.Name)
			for _, a := range p.addresses(n) {
				assert.Contains(t, n.IP("address show dev "+p.device), " "+a.String()+" ")
			}
		})
	}
	lossless := append(flows(), echo(first, f.nodes[1]), echo(f.nodes[1], f.nodes[2]), echo(f.nodes[2], first))

	upgrade := func(n *node) *release {
		r := startNew(n)
		r.reconcile(p.records(f.nodes))
		assert.Contains(t, n.Link(p.device).Attrs().Alias, "cnikit")
		assert.NotRegexp(t, `10.244.[1-3]\b`, n.Run("ip -4 route show proto boot; ip -6 route show proto boot"))
		allReach(f.nodes...)
		return r
	}
	rollBack := func(r *release) {
		r.stop()
		p.startOld(first, f.nodes)
		allReach(f.nodes...)
	}

	var releases []*release
	for _, n := range f.nodes {
		releases = append(releases, upgrade(n))
	}
	rollBack(releases[0])
	rollBack(upgrade(first)) // with the routes of both releases

	flushRoutes(first)
	allReach(f.nodes...)

	for _, check := range slices.Concat(lossless, unchanged) {
		check()
	}
	return releases
}

// flushRoutes is the last step of a rollback.
func flushRoutes(n *node) {
	n.Run(fmt.Sprintf("ip -4 route flush proto %d; ip -6 route flush proto %[1]d", routeProtocol))
}

// tunnelState returns a node's routes, and the entries of its device.
func (p project) tunnelState(n *node) string {
	return n.Run(fmt.Sprintf("ip -4 route show table all; ip -6 route show table all; "+
		"ip neigh show dev %s; bridge fdb show dev %[1]s", p.device))
}

func TestPortToVXLAN(t *testing.T) {
	for name, policy := range map[string]overlay.Policy{"tunneled": {}, "direct": {AlwaysDirect: true}} {
		t.Run(name, func(t *testing.T) {
			if name := os.Getenv(releaseVariable); name != "" {
				beRelease(t, name, policy,
					func(o overlay.RunOptions, list func(context.Context) ([]lease, error)) (reconciler, error) {
						return newController(o, list)
					})
				return
			}

			f := newFabric(t, 3, dualStack)
			p := project{
				device: "mynet.1", settings: "mtu 1450 type vxlan id 1 dstport 8472 dev eth0", direct: policy.AlwaysDirect,
				addresses: func(n *node) []netip.Prefix {
					return []netip.Prefix{
						netip.PrefixFrom(n.peer.PodCIDRs[0].Addr(), 16), netip.PrefixFrom(n.peer.PodCIDRs[1].Addr(), 48),
					}
				},
				records: leasesOf,
			}
			releases := p.exercise(f, func() []func() { return nil })

			releases[1].reconcile(leasesOf(f.nodes[:2]))
			assert.NotRegexp(t, `10.244.3|00:00:03|192\.0\.2\.3`, p.tunnelState(f.nodes[1]), "node3 has left")
		})
	}
}

func leasesOf(nodes []*node) any {
	var leases []lease
	for _, n := range nodes {
		leases = append(leases, lease{
			Name: n.peer.Name, UID: n.peer.UID, MAC: macOfProject(n).String(),
			IPs:     []string{n.peer.Underlay.String(), n.peer.Alternate.String()},
			Subnets: []string{n.peer.PodCIDRs[0].String(), n.peer.PodCIDRs[1].String()},
		})
	}
	return leases
}

func TestPortToRouted(t *testing.T) {
	if name := os.Getenv(releaseVariable); name != "" {
		beRelease(t, name, overlay.Policy{},
			func(o overlay.RunOptions, list func(context.Context) ([]member, error)) (reconciler, error) {
				return newExitController(name, o, list)
			})
		return
	}

	f := newFabric(t, 3, dualStack)
	p := project{
		device: exitDevice, settings: "mtu 1400 type vxlan id 77 dstport 7790 nolearning gbp", exit: f.nodes[2],
		addresses: tunnelIPsOf,
		records:   func(nodes []*node) any { return membersOf(nodes, f.nodes[2]) },
	}
	outside := setUpExit(p.exit, f.nodes[:2])

	releases := p.exercise(f, func() (lossless []func()) {
		for _, n := range f.nodes[:2] {
			lossless = append(lossless, echoAt(n, n.Host, p.exit.Host, outside))
		}
		return lossless
	})

	n := f.nodes[1]
	n.IP("route add default via 192.0.2.254 table 750")
	releases[1].reconcile(p.records(f.nodes[:2]))
	assert.Contains(t, n.IP("route show table 750"), "default via 192.0.2.254", "another program's route")
	assert.NotRegexp(t, `table 702|10.244.3|172\.31\.0\.3|fd00:77::3|00:00:03`, p.tunnelState(n), "node3 has left")

	// After a reboot, the new release's own device has what the old one had.
	n.IP("link del " + exitDevice)
	releases[1].reconcile(p.records(f.nodes))
	n.Reach(outside...)
	allReach(f.nodes...)

	// That device's tunnel IPs have no masks, so the rollback restores them first.
	lossless := []func(){echoAt(n, n.Host, p.exit.Host, outside), echo(n, f.nodes[0])}
	releases[1].stop()
	n.Sysctl("net/ipv6/conf/"+exitDevice+"/accept_dad", "1") // as on a real node
	n.Exec(restoreMasks(t), "sh", "-e")
	assert.NotContains(t, n.IP("address show dev "+exitDevice+" scope global"), "tentative")

	p.startOld(n, f.nodes)
	flushRoutes(n)
	p.startOld(n, f.nodes)
	n.Reach(outside...)
	allReach(f.nodes...)
	for _, check := range lossless {
		check()
	}
	assert.Contains(t, n.IP("route show dev "+exitDevice), "172.31.0.0/16")
	assert.Contains(t, n.Run("ip -6 route show dev "+exitDevice), "fd00:77::/64")
}

// restoreMasks returns the first script of the guide's rollback, which is that for node2.
func restoreMasks(t *testing.T) string {
	guide, err := os.ReadFile("../../docs/sdk/port-a-network.md")
	require.NoError(t, err)

	block := regexp.MustCompile("(?s)## Roll back.*?```sh\n(.*?)```").FindSubmatch(guide)
	require.NotNil(t, block)
	return string(block[1])
}

func tunnelIPsOf(n *node) []netip.Prefix {
	return []netip.Prefix{
		netip.MustParsePrefix(fmt.Sprintf("172.31.0.%d/16", n.number())),
		netip.MustParsePrefix(fmt.Sprintf("fd00:77::%d/64", n.number())),
	}
}

func membersOf(nodes []*node, exit *node) (members []member) {
	for _, n := range nodes {
		m := member{Name: n.peer.Name, IP: n.peer.Underlay, MAC: macOfProject(n), Subnets: n.peer.PodCIDRs}
		for _, a := range tunnelIPsOf(n) {
			m.TunnelIPs = append(m.TunnelIPs, a.Addr())
		}
		if n == exit {
			m.ExitTable = 702
		}
		members = append(members, m)
	}
	return members
}

// setUpExit gives the exit two addresses that the clients reach only through table 702, and only with a mark, which GBP
// carries through the tunnel.
func setUpExit(exit *node, clients []*node) (outside []netip.Addr) {
	exit.Up("lo", "198.51.100.9/32", "2001:db8:99::9/128")
	exit.Exec(`table inet exit { chain input { type filter hook input priority 0
		ip daddr 198.51.100.9 meta mark != 0x77 drop
		ip6 daddr 2001:db8:99::9 meta mark != 0x77 drop; }; }`, "nft", "-f", "-")

	for _, n := range clients {
		n.Run("ip -4 rule add to 198.51.100.9 lookup 702; ip -6 rule add to 2001:db8:99::9 lookup 702")
		n.Exec(`table inet exit { chain output { type filter hook output priority 0
			ip daddr 198.51.100.9 meta mark set 0x77
			ip6 daddr 2001:db8:99::9 meta mark set 0x77; }; }`, "nft", "-f", "-")
	}
	return []netip.Addr{netip.MustParseAddr("198.51.100.9"), netip.MustParseAddr("2001:db8:99::9")}
}

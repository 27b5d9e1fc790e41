package main

import (
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	ipam "github.com/cnikit/cnikit/ipam/plugin"
)

func handler() cni.Handler {
	p := plugin()
	p.Delegates = cni.Executors{cni.Builtin{"cnikit-ipam": ipam.Plugin().Handler()}, cni.Exec{}}
	return p.Handler()
}

func TestConformance(t *testing.T) {
	cnitest.Need(t, "macvlan")
	conf := `{"name": "net", "type": "macvlan", "master": "eth0", ` + addresses(cnitest.Placeholder) + "}"
	options := cnitest.Options{Strict: true}
	if cnitest.Scale(t, 1) == 1 { // CNIKIT_SCALE=2 runs all cases
		options.Run = "leaves-nothing$|^(check/interface-gone|del/repeated|gc/removes-stale)$"
	}
	cnitest.Run(t, cnitest.Target{Handler: handler(), Config: []byte(conf)}, options)
}

// Kills need a process.
func TestKills(t *testing.T) {
	cnitest.Need(t, "macvlan")
	cnitest.Run(t, cnitest.Target{
		Path:   []string{filepath.Dir(cnitest.Build(t, "."))},
		Config: []byte(`{"name": "net", "type": "macvlan", "master": "eth0"}`),
	}, cnitest.Options{Strict: true, Run: "^faults/killed-", Kills: cnitest.Scale(t, 3)})
}

func TestContainersAreOnTheMastersNetwork(t *testing.T) {
	cnitest.Need(t, "veth", "macvlan")
	node, router := wire(t)
	require.NoError(t, node.Named("eth1").AddRoutes(netif.Route{Dst: netip.MustParsePrefix("0.0.0.0/0")}))
	first, second, keys := newSpace(t), newSpace(t), addresses(t.TempDir())
	a, err := node.call(t, cni.CommandAdd, "a", first, keys)
	require.NoError(t, err)
	b, err := node.call(t, cni.CommandAdd, "b", second,
		keys+`, "master": "eth1", "mtu": 1400, "mac": "02:00:00:00:00:01", "runtimeConfig": {"mac": "02:00:00:00:00:02"}`)
	require.NoError(t, err)
	router.reaches(t, a)
	router.reaches(t, b)
	first.reaches(t, b)
	link, err := second.Link("eth0")
	require.NoError(t, err)
	require.Equal(t, []any{"macvlan", 1400, "02:00:00:00:00:02"}, []any{link.Kind, link.MTU, link.MAC.String()})
}

func TestBadConfiguration(t *testing.T) {
	cnitest.Need(t, "veth", "macvlan")
	node, _ := wire(t)
	pod := newSpace(t)
	for keys, words := range map[string]string{
		`"master": ""`:                  "an interface on the node",
		`"master": "none"`:              "an interface on the node",
		`"master": "eth1", "mtu": 9000`: "use at most 1500",
		`"mode": "l2"`:                  `mode "l2"`,
		`"mac": "x"`:                    "is not a MAC address",
		`"linkInContainer": true`:       "is not supported",
	} {
		_, err := node.call(t, cni.CommandAdd, "a", pod, keys)
		require.ErrorContains(t, err, words)
	}
}

// CRI-O sends CHECK right after ADD, when a NIC may still be negotiating.
func TestWithoutCarrier(t *testing.T) {
	cnitest.Need(t, "veth", "macvlan")
	node, router := wire(t)
	require.NoError(t, router.Named("port").SetDown())
	pod, keys := newSpace(t), `"master": "eth1", `+addresses(t.TempDir())
	out, err := node.call(t, cni.CommandAdd, "a", pod, keys)
	require.NoError(t, err)
	keys += `, "prevResult": ` + string(out)
	require.Eventually(t, func() bool {
		link, err := pod.Link("eth0")
		return err == nil && !link.Carrier
	}, cnitest.DefaultTimeout, 10*time.Millisecond)
	_, err = node.call(t, cni.CommandCheck, "a", pod, keys)
	require.NoError(t, err)

	require.NoError(t, pod.Named("eth0").SetDown())
	_, err = node.call(t, cni.CommandCheck, "a", pod, keys)
	require.ErrorContains(t, err, `"eth0" is down`)
}

// space is a network namespace.
type space struct {
	*netif.Namespace
	ns *cnitest.Namespace
}

func newSpace(t *testing.T) space {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	handle, err := netif.Open(ns.Path())
	require.NoError(t, err)
	t.Cleanup(handle.Close)
	return space{handle, ns}
}

// wire returns a node whose eth1 leads to a router, which has the first address of both subnets.
func wire(t *testing.T) (node, router space) {
	t.Helper()
	node, router = newSpace(t), newSpace(t)
	_, port, err := node.CreateVeth(netif.Veth{Name: "eth1", Peer: "port"}, router.Namespace)
	require.NoError(t, err)
	require.NoError(t, errors.Join(node.Named("eth1").SetUp(), router.On(port).SetUp(),
		router.On(port).AddAddresses(netip.MustParsePrefix("10.1.0.1/24"), netip.MustParsePrefix("fd01::1/64"))))
	return node, router
}

func addresses(dir string) string {
	return fmt.Sprintf(`"ipam": {"type": "cnikit-ipam", "dataDir": %q, "routes": [{"dst": "0.0.0.0/0"}],
		"ranges": [[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd01::/64"}]]}`, dir)
}

func (s space) call(t *testing.T, command cni.Command, id string, pod space, keys string) (out []byte, err error) {
	err = s.Do(func() error {
		out, err = handler().Handle(t.Context(), cni.Invocation{
			Command: command, ContainerID: id, NetNS: pod.ns.Path(), IfName: "eth0",
			Config: []byte(`{"cniVersion": "1.1.0", "name": "net", "type": "macvlan", ` + keys + "}"),
		})
		return err
	})
	return out, err
}

// reaches pings both addresses of a result.
func (s space) reaches(t *testing.T, out []byte) {
	t.Helper()
	result, err := cni.ParseResult(out, "")
	require.NoError(t, err)
	require.Len(t, result.IPs, 2)
	for _, ip := range result.IPs {
		_, err := s.ns.Ping(t.Context(), cnitest.Ping{To: ip.Address.Addr(), Timeout: cnitest.DefaultTimeout})
		require.NoError(t, err)
	}
}

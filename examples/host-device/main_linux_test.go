package main

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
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

// card returns the command that creates card0, for which one end of a veth pair stands.
func card(t *testing.T) string {
	t.Helper()
	return fmt.Sprintf("%[1]s link add card0 type veth peer name wall0 && %[1]s link set wall0 up", cnitest.Tool(t, "ip"))
}

func TestConformance(t *testing.T) {
	conf := `{"name": "net", "type": "host-device", "device": "card0", ` + addresses(cnitest.Placeholder) + "}"
	options := cnitest.Options{Strict: true}
	if cnitest.Scale(t, 1) == 1 { // CNIKIT_SCALE=2 runs all cases
		options.Run = "leaves-nothing$|^(check/interface-gone|del/repeated|gc/removes-stale)$"
	}
	cnitest.Run(t, cnitest.Target{Handler: handler(), Config: []byte(conf), Setup: card(t)}, options)
}

// Kills need a process.
func TestKills(t *testing.T) {
	cnitest.Run(t, cnitest.Target{
		Path: []string{filepath.Dir(cnitest.Build(t, "."))}, Setup: card(t),
		Config: []byte(`{"name": "net", "type": "host-device", "device": "card0"}`),
	}, cnitest.Options{Strict: true, Run: "^faults/killed-", Kills: cnitest.Scale(t, 3)})
}

func TestEachKeySelectsTheInterface(t *testing.T) {
	cnitest.Need(t, "veth")
	node, router := wire(t)
	pod, sys, ipam := newSpace(t), t.TempDir(), addresses(t.TempDir())
	was, err := node.Link("eth1")
	require.NoError(t, err)
	require.NoError(t, os.MkdirAll(filepath.Join(sys, "virtio0/net/eth1"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(sys, "virtio0/net/eth1/ifindex"), fmt.Appendln(nil, was.Index), 0o644))
	const long = "enp0s20f0u1u2u3i4"
	out, err := node.ns.Command(t.Context(), cnitest.Tool(t, "ip"),
		"link", "property", "add", "dev", "eth1", "altname", "enp0s9", "altname", long).CombinedOutput()
	require.NoError(t, err, "%s", out)
	for _, keys := range []string{
		`"device": "eth1"`, `"device": "enp0s9"`, fmt.Sprintf(`"device": %q`, long), fmt.Sprintf(`"kernelpath": %q`, sys),
		fmt.Sprintf(`"hwaddr": %q`, was.MAC), fmt.Sprintf(`"device": "eth1", "hwaddr": %q`, was.MAC),
	} {
		keys += ", " + ipam
		out, err := node.call(t, cni.CommandAdd, "a", pod, keys)
		require.NoError(t, err)
		router.reaches(t, out)
		_, err = node.call(t, cni.CommandDel, "a", pod, keys)
		require.NoError(t, err)
		has, err := node.Link("eth1")
		require.NoError(t, err)
		require.Equal(t, []any{was.MAC, "", true}, []any{has.MAC, has.Alias, has.Up})
	}
	for keys, words := range map[string]string{
		ipam:                                "set one of",
		`"device": "eth1", "pciBusID": "x"`: "device eth1 and pciBusID x: no such interface",
		`"device": "eth1", "useInterfaceNetwork": true`: "useInterfaceNetwork=true: is not supported",
		`"device": "none"`:                       "device none: no such interface",
		`"device": "lo"`:                         "cannot leave",
		`"hwaddr": "x"`:                          "is not a MAC address",
		`"runtimeConfig": {"deviceID": "x:0.0"}`: "device ID x:0.0: no such interface",
	} {
		_, err := node.call(t, cni.CommandAdd, "a", pod, keys)
		require.ErrorContains(t, err, words)
	}
	lo, err := node.Link("lo")
	require.NoError(t, err)
	require.Empty(t, lo.Alias, "a failed ADD removes its mark")
}

// CRI-O sends CHECK right after ADD, when a NIC may still be negotiating.
func TestWithoutCarrier(t *testing.T) {
	cnitest.Need(t, "veth")
	node, router := wire(t)
	require.NoError(t, router.Named("port").SetDown())
	pod, keys := newSpace(t), `"device": "eth1", `+addresses(t.TempDir())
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
			Config: []byte(`{"cniVersion": "1.1.0", "name": "net", "type": "host-device", ` + keys + "}"),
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

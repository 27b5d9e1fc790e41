package loopback_test

import (
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// container is a namespace whose lo is down, as a runtime makes it.
type container struct {
	*cnitest.Namespace
	links *netif.Namespace
}

func newContainer(t *testing.T) container {
	ns := plugintest.NewHost(t).Namespace
	links := plugintest.Open(t, ns.Path())
	require.NoError(t, links.Named("lo").SetDown())
	return container{ns, links}
}

func (c container) call(t *testing.T, command cni.Command, version, ifName, more string) (string, error) {
	out, err := loopback.Plugin().Handler().Handle(t.Context(), cni.Invocation{
		Command: command, ContainerID: "c", NetNS: c.Path(), IfName: ifName,
		Config: fmt.Appendf(nil, `{"cniVersion": %q, "name": "cni-loopback", "type": "loopback"%s}`, version, more),
	})
	return strings.ReplaceAll(string(out), c.Path(), "NETNS"), err
}

func (c container) up(t *testing.T) bool {
	link, err := c.links.Link("lo")
	require.NoError(t, err)
	return link.Up
}

const interfaces = `"interfaces": [{"name": "lo", "mac": "00:00:00:00:00:00", "sandbox": "NETNS"}]`

func TestResultInEachVersion(t *testing.T) {
	const (
		old     = `"ip4": {"ip": "127.0.0.1/8"}, "ip6": {"ip": "::1/128"}`
		middle  = interfaces + `, "ips": [{"version": "4", "interface": 0, "address": "127.0.0.1/8"}, {"version": "6", "interface": 0, "address": "::1/128"}]`
		current = interfaces + `, "ips": [{"interface": 0, "address": "127.0.0.1/8"}, {"interface": 0, "address": "::1/128"}]`
	)
	for version, want := range map[string]string{
		"0.1.0": old, "0.2.0": old, "0.3.0": middle, "0.3.1": middle, "0.4.0": middle, "1.0.0": current, "1.1.0": current,
	} {
		c := newContainer(t)
		out, err := c.call(t, cni.CommandAdd, version, "lo", "")
		require.NoError(t, err)
		require.JSONEq(t, `{"cniVersion": "`+version+`", `+want+`}`, out)
		_, err = c.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("127.0.0.1")})
		require.NoError(t, err)
	}
}

func TestResultHasOnlyLoopbackAddresses(t *testing.T) {
	c := newContainer(t)
	require.NoError(t, c.links.Named("lo").AddAddresses(netip.MustParsePrefix("192.0.2.1/32")))
	require.NoError(t, c.Do(func() error {
		return os.WriteFile("/proc/sys/net/ipv6/conf/lo/disable_ipv6", []byte("1"), 0)
	}))
	out, err := c.call(t, cni.CommandAdd, "1.0.0", "eth0", "")
	require.NoError(t, err)
	require.JSONEq(t, `{"cniVersion": "1.0.0", `+interfaces+`, "ips": [{"interface": 0, "address": "127.0.0.1/8"}]}`, out)
}

func TestCheckAndDel(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	const result = `{"cniVersion": "1.0.0", "ips": [{"address": "10.1.0.2/24"}]}`
	const previous = `, "prevResult": ` + result
	c := newContainer(t)
	_, _, err := c.links.CreateVeth(netif.Veth{Name: "net1", Peer: "net2"}, c.links)
	require.NoError(t, err)
	require.NoError(t, c.links.Named("net1").SetUp())
	out, err := c.call(t, cni.CommandAdd, "1.0.0", "eth0", previous)
	require.NoError(t, err)
	require.JSONEq(t, result, out)
	_, err = c.call(t, cni.CommandDel, "1.0.0", "eth0", previous)
	require.NoError(t, err)
	_, err = c.call(t, cni.CommandCheck, "1.0.0", "lo", previous)
	require.NoError(t, err, "another interface of the container may still need lo")
	for range 2 {
		_, err = c.call(t, cni.CommandDel, "0.3.1", "lo", "")
		require.NoError(t, err)
		require.False(t, c.up(t))
	}
	_, err = c.call(t, cni.CommandCheck, "1.0.0", "lo", previous)
	require.ErrorContains(t, err, "is down")
}

func TestConformance(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	target, err := cnitest.KnownTarget("loopback", "")
	require.NoError(t, err)
	target.Path = plugintest.Path(t, "loopback=cnikit-loopback")
	plugintest.Conform(t, target, "^(check|del)/", 4)
}

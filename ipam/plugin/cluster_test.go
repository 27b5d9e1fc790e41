package plugin

import (
	"context"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/ipam"
)

func TestGCKeepsTheLeasesOfOtherNodes(t *testing.T) {
	shared := ipam.NewMemory(ipam.MemoryOptions{})
	node := func(name string) *network {
		n := newNetwork(t)
		n.handler = Over("test", func(_ *cni.Request[Config], sets []ipam.RangeSet) (ipam.Allocator, error) {
			return ipam.NewPool(shared, ipam.PoolOptions{Node: name}, sets...)
		}).Handler()
		return n
	}
	const lan = `"subnet":"10.1.0.0/24"`
	a, b := node("a"), node("b")
	for _, id := range []string{"web", "stale"} {
		a.add(t, id, a.config(lan), "K8S_POD_NAMESPACE=shop", "K8S_POD_NAME="+id)
	}
	b.add(t, "db", b.config(lan))
	require.NoError(t, a.do(t, cni.CommandGC, "",
		a.config(lan, `"cni.dev/valid-attachments":[{"containerID":"web","ifname":"eth0"}]`)))
	assert.Equal(t, "10.1.0.2 web/eth0 of pod shop/web on node a\n10.1.0.4 db/eth0 on node b\n", shared.String())
	require.NoError(t, a.do(t, cni.CommandDel, "web", a.config(lan)), "without the pod")
	assert.Equal(t, "10.1.0.4 db/eth0 on node b\n", shared.String())
}

// onDemand does not have ranges before its first Allocate.
type onDemand struct {
	*ipam.Pool
	store ipam.Store
	found []ipam.RangeSet
}

func (d *onDemand) Allocate(ctx context.Context, o ipam.Owner, opts ipam.Options) (_ []ipam.Lease, err error) {
	if d.Pool, err = ipam.NewPool(d.store, ipam.PoolOptions{}, d.found...); err != nil {
		return nil, err
	}
	return d.Pool.Allocate(ctx, o, opts)
}

func TestAnAllocatorFindsItsRanges(t *testing.T) {
	for name, serve := range map[string]func(ipam.Allocator) cni.Plugin[Config]{
		"New": func(a ipam.Allocator) cni.Plugin[Config] { return New("test", a) },
		"Over": func(a ipam.Allocator) cni.Plugin[Config] {
			return Over("test", func(*cni.Request[Config], []ipam.RangeSet) (ipam.Allocator, error) { return a, nil })
		},
	} {
		t.Run(name, func(t *testing.T) {
			store := ipam.NewMemory(ipam.MemoryOptions{})
			empty, err := ipam.NewPool(store, ipam.PoolOptions{})
			require.NoError(t, err)
			a, n := &onDemand{Pool: empty, store: store}, newNetwork(t)
			n.handler = serve(a).Handler()
			_, err = n.call(t, cni.CommandAdd, "web", n.config(""))
			require.ErrorContains(t, err, "ipam.ranges=null: has no range")

			a.found = []ipam.RangeSet{
				{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}}, {{Subnet: netip.MustParsePrefix("10.2.0.0/24")}},
			}
			old := &network{n.handler, n.dataDir, "0.2.0"}
			_, err = old.call(t, cni.CommandAdd, "web", old.config(""))
			plugintest.RequireCode(t, err, cni.CodeInvalidConfig)
			assert.Empty(t, store.String(), "a result of this version does not have room for both addresses")

			got := n.add(t, "web", n.config(`"pool":"blue"`))
			require.Len(t, got, 2)
			check := func(address string) error {
				return n.do(t, cni.CommandCheck, "web",
					n.config("", `"prevResult":{"cniVersion":"1.1.0","ips":[{"address":"`+address+`"}]}`))
			}
			require.NoError(t, check(got[1]))
			require.NoError(t, check("192.0.2.2/24"), "of another plugin")
			plugintest.RequireCode(t, check("10.2.0.99/24"), CodeLeaseLost)
			require.NoError(t, n.do(t, cni.CommandDel, "web", n.config("")))
			assert.Empty(t, store.String())
		})
	}
}

func TestARangeWithoutAGateway(t *testing.T) {
	n := newNetwork(t)
	out, err := n.call(t, cni.CommandAdd, "web", n.config(`"subnet":"10.1.0.0/24","rangeEnd":"10.1.0.1","gateway":"none",`+
		`"ranges":[[{"subnet":"fd00::/64","gateway":"none"}]]`))
	require.NoError(t, err)
	assert.JSONEq(t, `{"cniVersion":"1.1.0","ips":[{"address":"10.1.0.1/24"},{"address":"fd00::1/64"}]}`, string(out))

	_, err = ipam.Range{
		Subnet: netip.MustParsePrefix("10.1.0.0/24"), Gateway: netip.MustParseAddr("10.1.0.1"), NoGateway: true,
	}.Normalize()
	require.ErrorContains(t, err, `gateway="10.1.0.1": is set together with NoGateway`)
}

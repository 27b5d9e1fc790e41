package ipam_test

import (
	"context"
	"encoding/json"
	"errors"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

var web = ipam.Owner{ContainerID: "web", IfName: "eth0"}

func poolOfNode(t *testing.T, s ipam.Store, node string) *ipam.Pool {
	t.Helper()
	p, err := ipam.NewPool(s, ipam.PoolOptions{Node: node},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}})
	require.NoError(t, err)
	return p
}

func TestPoolsKeepToTheirNodes(t *testing.T) {
	ctx, store := t.Context(), ipam.NewMemory(ipam.MemoryOptions{})
	a, b, unnamed := poolOfNode(t, store, "a"), poolOfNode(t, store, "b"), poolOfNode(t, store, "")
	add := func(p *ipam.Pool, o ipam.Owner, pod string) ipam.Lease {
		leases, err := p.Allocate(ctx, o, ipam.Options{Pod: pod})
		require.NoError(t, err)
		return leases[0]
	}
	old := ipam.Owner{ContainerID: "old", IfName: "eth0"}
	assert.Equal(t, old, add(unnamed, old, "default/old").Owner, "without a node the owner stays as it was given")
	first := add(a, web, "default/web")
	add(b, web, "")
	const all = "10.1.0.2 old/eth0\n10.1.0.3 web/eth0 of pod default/web on node a\n10.1.0.4 web/eth0 on node b\n"
	require.Equal(t, all, store.String())

	first.Fresh = false
	assert.Equal(t, first, add(a, web, "other/name"), "the pod does not identify an owner")
	assert.Equal(t, "10.1.0.2/24 old/eth0", add(a, old, "").String(), "a lease from before the nodes had names")
	leases, err := a.Leases(ctx, "", web)
	require.NoError(t, err)
	assert.Equal(t, []ipam.Lease{first}, leases)
	_, err = b.Allocate(ctx, ipam.Owner{ContainerID: "db", IfName: "eth0"},
		ipam.Options{Requested: []netip.Addr{first.Address.Addr()}})
	require.ErrorContains(t, err, "belongs to web/eth0 of pod default/web on node a")

	require.NoError(t, a.Retain(ctx, "", []ipam.Owner{web}))
	require.NoError(t, unnamed.Retain(ctx, "", []ipam.Owner{old}))
	require.NoError(t, unnamed.Release(ctx, "", web))
	require.NoError(t, poolOfNode(t, store, "c").Retain(ctx, "", nil))
	require.Equal(t, all, store.String())

	require.NoError(t, a.Release(ctx, "", web))
	require.NoError(t, a.Release(ctx, "", old))
	assert.Equal(t, "10.1.0.4 web/eth0 on node b\n", store.String())
	require.NoError(t, a.Undo(ctx, []ipam.Lease{add(a, web, "default/web")}))
	require.NoError(t, b.Retain(ctx, "", []ipam.Owner{first.Owner}), "the owner on another node")
	assert.Empty(t, store.String())
}

// olderStore changes the transactions of a store.
type olderStore struct {
	ipam.Store
	wrap func(ipam.Tx) ipam.Tx
}

func (s olderStore) Update(ctx context.Context, fn func(ipam.Tx) error) error {
	return s.Store.Update(ctx, func(tx ipam.Tx) error { return fn(s.wrap(tx)) })
}

// twoFields records only container and interface.
type twoFields struct{ ipam.Tx }

func (t twoFields) Reserve(addr netip.Addr, o ipam.Owner) (bool, error) {
	return t.Tx.Reserve(addr, o.Attachment())
}

// wholeKey uses the Owner as the key of a map.
type wholeKey struct{ ipam.Tx }

func (t wholeKey) Owned(o ipam.Owner) ([]ipam.Reservation, error) {
	owned, err := t.Tx.Owned(o)
	return slices.DeleteFunc(owned, func(r ipam.Reservation) bool { return r.Owner != o }), err
}

func TestAPoolOfANodeRefusesAStoreWithoutNodes(t *testing.T) {
	for name, store := range map[string]ipam.Store{
		"two fields": olderStore{ipam.NewMemory(ipam.MemoryOptions{}), func(tx ipam.Tx) ipam.Tx { return twoFields{tx} }},
		"whole key":  olderStore{ipam.NewMemory(ipam.MemoryOptions{}), func(tx ipam.Tx) ipam.Tx { return wholeKey{tx} }},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := poolOfNode(t, store, "a").Allocate(t.Context(), web, ipam.Options{})
			require.ErrorIs(t, err, errors.ErrUnsupported)
			unnamed := poolOfNode(t, store, "")
			usage, err := unnamed.Usage(t.Context())
			require.NoError(t, err)
			assert.Zero(t, usage.Sets[0].Used)
			_, err = unnamed.Allocate(t.Context(), web, ipam.Options{Pod: "default/web"})
			require.NoError(t, err)
		})
	}
}

func TestAnOwnerWithoutANodeKeepsItsEncoding(t *testing.T) {
	text, err := json.Marshal(web)
	require.NoError(t, err)
	assert.JSONEq(t, `{"ContainerID": "web", "IfName": "eth0"}`, string(text))
}

func TestInvalidNodeAndPod(t *testing.T) {
	store := ipam.NewMemory(ipam.MemoryOptions{})
	_, err := ipam.NewPool(store, ipam.PoolOptions{Node: "a\n"})
	require.ErrorIs(t, err, ipam.ErrInvalidOwner)
	_, err = poolOfNode(t, store, "a").Allocate(t.Context(), web, ipam.Options{Pod: "a b"})
	require.ErrorContains(t, err, `pod="a b" contains white space`)
}

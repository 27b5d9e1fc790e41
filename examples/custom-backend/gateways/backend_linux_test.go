package gateways

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

func TestStore(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	newNamespace := func() *cnitest.Namespace {
		ns, err := cnitest.NewNamespace()
		require.NoError(t, err)
		t.Cleanup(func() { _ = ns.Remove() })
		return ns
	}
	node := newNamespace()
	underlay, err := cnitest.NewUnderlay(newNamespace(), 1500)
	require.NoError(t, err)
	require.NoError(t, underlay.Join(t.Context(), node, "eth0", netip.MustParsePrefix("192.0.2.1/24")))
	sample := reconciletest.Sample[netip.Prefix, netip.Addr]{
		Key:   netip.MustParsePrefix("10.1.2.0/24"),
		First: netip.MustParseAddr("192.0.2.2"), Second: netip.MustParseAddr("192.0.2.3"),
	}
	require.NoError(t, node.Do(func() error { return reconciletest.CheckStore(t.Context(), kernel{}, sample) }))
}

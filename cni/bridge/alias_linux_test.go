package bridge_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
)

// A node agent repairs a bridge that has the permanent mark, so an unfinished bridge must never have it.
func TestFirstAddMarksTheBridgeLast(t *testing.T) {
	n, pod := newNode(t), newSpace(t, "c1")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	updates := make(chan netlink.LinkUpdate, 100)
	require.NoError(t, n.Conn.NS().Call(func() error { return netlink.LinkSubscribe(updates, ctx.Done()) }))
	n.mustAdd(t, pod, "eth0", config())

	for update := range updates {
		if alias := update.Attrs().Alias; update.Attrs().Name == "cni0" && alias != "" {
			require.Equal(t, "cnikit:bridge:new", alias, "the first alias")
			return
		}
	}
	t.Fatal("the kernel announced no alias")
}

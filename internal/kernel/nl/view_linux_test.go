package nl_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// view returns a running view on the namespace of c, and a function that stops it.
func view(t *testing.T, c *nl.Conn) (v *nl.View, stop func()) {
	t.Helper()
	require.NoError(t, c.NS().Do(func() (err error) {
		v, err = nl.OpenView()
		return err
	}))
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(t, v.Run(ctx)) })
	stop = func() {
		cancel()
		running.Wait()
		v.Close()
	}
	t.Cleanup(stop)
	return v, stop
}

func summary(t *testing.T) func([]netlink.Link, error) []string {
	return func(links []netlink.Link, err error) (lines []string) {
		require.NoError(t, err)
		for _, l := range links {
			a := l.Attrs()
			lines = append(lines, fmt.Sprint(a.Index, a.Name, a.Alias, a.MTU, a.MasterIndex, a.RawFlags&1))
		}
		return lines
	}
}

func TestSnapshotEqualsADumpAfterEachChange(t *testing.T) {
	c := still(t)
	v, _ := view(t, c)
	bridge := &netlink.Bridge{LinkAttrs: attrs("br")}
	require.NoError(t, c.AddLink(bridge))
	random := rand.New(rand.NewPCG(1, 2))
	for step := range 200 {
		name := fmt.Sprint("v", random.IntN(4))
		link, err := c.Link(name)
		if err != nil {
			link = pair(t, c, name)
		}
		changes := []func() error{
			func() error { return c.SetUp(link) },
			func() error { return c.SetDown(link) },
			func() error { return c.SetAlias(link, fmt.Sprint("alias", step)) }, // without an event while it is down
			func() error { return c.SetMTU(link, 1300+step) },
			func() error { return c.SetMaster(link, bridge) },
			func() error { return c.SetNoMaster(link) },
			func() error {
				return c.ReplaceAddr(link, &netlink.Addr{IPNet: cidr(fmt.Sprintf("10.0.%d.1/24", step))})
			},
			func() error { return c.DelLink(link) },
		}
		require.NoError(t, changes[random.IntN(len(changes))]())
		require.ElementsMatch(t, summary(t)(c.Links()), summary(t)(v.Links(c)), "step %d", step)
		for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
			want, err := c.Addrs(link, family)
			require.NoError(t, err)
			got, err := v.Addrs(c, link, family)
			require.NoError(t, err)
			require.Equal(t, want, got, "step %d", step)
		}
	}
}

func TestSnapshotReadsOnlyChangedLinks(t *testing.T) {
	c := still(t)
	v, stop := view(t, c)
	before, err := v.Links(c)
	require.NoError(t, err)
	pair(t, c, "a")
	after, err := v.Links(c)
	require.NoError(t, err)
	require.Len(t, after, len(before)+2)
	assert.Same(t, before[0], after[0])

	other := still(t)
	assert.Equal(t, summary(t)(other.Links()), summary(t)(v.Links(other)), "another namespace")
	stop()
	pair(t, c, "b")
	assert.Len(t, summary(t)(v.Links(c)), len(before)+4, "after Close")
}

func TestSubscriptionsShareAView(t *testing.T) {
	c := still(t)
	link := pair(t, c, "a")
	index := link.Attrs().Index
	v, stop := view(t, c)
	bulk, err := nl.OpenBulk(c.NS())
	require.NoError(t, err)
	defer bulk.Close()
	writer, err := v.SubscribeFor(bulk, c.NS(), nl.RouteEvent)
	require.NoError(t, err)
	routes, err := v.Subscribe(c.NS(), nl.RouteEvent)
	require.NoError(t, err)
	links, err := v.Subscribe(c.NS(), nl.LinkEvent)
	require.NoError(t, err)

	own := nl.Event{Kind: nl.RouteEvent, Link: index, Dst: netip.MustParsePrefix("10.1.0.0/24"), Protocol: 155}
	foreign := nl.Event{Kind: nl.RouteEvent, Link: index, Dst: netip.MustParsePrefix("10.2.0.0/24"), Protocol: 3}
	require.NoError(t, errors.Join(bulk.WriteRoutes(nl.Add, []nl.Route{{Dst: own.Dst, Link: index, Protocol: 155}})...))
	require.NoError(t, c.AddRoute(&netlink.Route{LinkIndex: index, Dst: cidr("10.2.0.0/24"), Protocol: 3}))
	require.NoError(t, c.SetMTU(link, 1400))
	assert.Equal(t, []nl.Event{own}, await(t, routes, foreign))
	assert.Empty(t, await(t, writer, foreign))
	assert.Equal(t, nl.LinkEvent, receive(t, links)[0].Kind)

	require.NoError(t, routes.Close())
	_, err = routes.Receive(t.Context())
	require.ErrorIs(t, err, os.ErrClosed)
	stop()
	_, err = writer.Receive(t.Context())
	require.ErrorIs(t, err, os.ErrClosed)
}

func TestOurOwnFloodEntriesCauseNoEvent(t *testing.T) {
	c, b, link := bulk(t)
	v, _ := view(t, c)
	s, err := v.Subscribe(c.NS(), nl.NeighEvent)
	require.NoError(t, err)

	ours := nl.Neighbor{Link: link, IP: netip.MustParseAddr("10.0.0.1"), Forwarding: true}
	require.NoError(t, b.WriteNeighbors(nl.Append, []nl.Neighbor{ours})[0])
	require.NoError(t, b.WriteNeighbors(nl.Delete, []nl.Neighbor{ours})[0])
	deleted := nl.Event{Kind: nl.NeighEvent, Link: link, Floods: true, Gone: true}
	assert.Empty(t, await(t, s, deleted))

	// Another program appends to our list with the usual state.
	require.NoError(t, b.WriteNeighbors(nl.Append, []nl.Neighbor{ours})[0])
	theirs := &netlink.Neigh{
		LinkIndex: link, Family: unix.AF_BRIDGE, Flags: unix.NTF_SELF, State: unix.NUD_PERMANENT,
		IP: []byte{10, 0, 0, 2}, HardwareAddr: make([]byte, 6),
	}
	require.NoError(t, c.NS().Do(func() error { return netlink.NeighAppend(theirs) }))
	await(t, s, nl.Event{Kind: nl.NeighEvent, Link: link, Floods: true})
}

func TestEventsOfANewLinkArriveWithoutAFurtherEvent(t *testing.T) {
	c := still(t)
	v, _ := view(t, c)
	links, err := v.Subscribe(c.NS(), nl.LinkEvent)
	require.NoError(t, err)

	var adding sync.WaitGroup
	defer adding.Wait()
	adding.Go(func() { assert.NoError(t, c.AddLink(&netlink.Bridge{LinkAttrs: attrs("br")})) })
	events := receive(t, links)
	require.Equal(t, nl.LinkEvent, events[0].Kind)
	require.False(t, nl.OnlyPortStates(events))
}

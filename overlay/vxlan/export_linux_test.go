package vxlan

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// Writes returns the number of requests that the backend has sent so far.
func (b *Backend) Writes() uint64 {
	conn, err := b.kernel.connect()
	if err != nil {
		panic(err)
	}
	return conn.(sockets).Conn.Conn.Writes() + conn.(sockets).Bulk.Writes()
}

// BeforeWrites makes the backend call before ahead of each write, also within batches.
func (b *Backend) BeforeWrites(before func()) error {
	conn, err := b.kernel.connect()
	b.kernel.conn = stepper{conn, before}
	return err
}

type stepper struct {
	netConn
	before func()
}

func (s stepper) step() netConn { s.before(); return s.netConn }

func (s stepper) AddLink(l netlink.Link) error            { return s.step().AddLink(l) }
func (s stepper) DelLink(l netlink.Link) error            { return s.step().DelLink(l) }
func (s stepper) SetUp(l netlink.Link) error              { return s.step().SetUp(l) }
func (s stepper) SetDown(l netlink.Link) error            { return s.step().SetDown(l) }
func (s stepper) SetMTU(l netlink.Link, v int) error      { return s.step().SetMTU(l, v) }
func (s stepper) SetName(l netlink.Link, v string) error  { return s.step().SetName(l, v) }
func (s stepper) SetAlias(l netlink.Link, v string) error { return s.step().SetAlias(l, v) }
func (s stepper) AddAltName(l netlink.Link, v string) error {
	return s.step().AddAltName(l, v)
}
func (s stepper) WriteAddress(l netlink.Link, v addressWrite) error {
	return s.step().WriteAddress(l, v)
}
func (s stepper) SetSysctl(key, v string) (bool, error) { return s.step().SetSysctl(key, v) }

func (s stepper) WriteRoutes(op nl.Op, all []nl.Route) (errs []error) {
	for i := range all {
		errs = append(errs, s.step().WriteRoutes(op, all[i:i+1])...)
	}
	return errs
}

func (s stepper) WriteNeighbors(op nl.Op, all []nl.Neighbor) (errs []error) {
	for i := range all {
		errs = append(errs, s.step().WriteNeighbors(op, all[i:i+1])...)
	}
	return errs
}

// ApplyBlindly applies the whole desired state of the topology as if the last
// observations had been empty, as after incomplete dumps.
func (b *Backend) ApplyBlindly(ctx context.Context, t overlay.Topology) error {
	d, err := desiredState(b.config, *t.Self, t.Peers)
	if err != nil {
		return err
	}
	if err := applyAll(ctx, deviceStore(b.kernel), d.devices); err != nil {
		return err
	}
	if err := applyAll(ctx, b.sysctlStore, d.sysctls); err != nil {
		return err
	}
	if err := applyAll(ctx, b.kernel.entries().Addresses(), d.addresses); err != nil {
		return err
	}
	if err := applyAll(ctx, b.kernel.entries().Neighbors(), d.neighbors); err != nil {
		return err
	}
	if err := applyAll(ctx, b.kernel.entries().FDB(), d.fdb); err != nil {
		return err
	}
	return applyAll(ctx, routeStore(b.kernel), d.routes)
}

func applyAll[K comparable, V any](ctx context.Context, s reconcile.Store[K, V], want map[K]V) error {
	var errs []error
	for key, v := range want {
		errs = append(errs, s.Apply(ctx, key, v, nil))
	}
	return errors.Join(errs...)
}

func TestEventsConcernTargets(t *testing.T) {
	b, err := New(Config{})
	require.NoError(t, err)
	self := testPeer(1)
	require.NoError(t, b.SetTopology(overlay.Topology{Self: &self, Peers: []overlay.Peer{testPeer(2)}}))
	const tunnel, parent, other = 10, 2, 33
	all := "device sysctls listener addresses forwarding entries neighbours routes"
	for _, k := range []struct {
		name           string
		event          nl.Event
		tunnel, parent int
		want           string
	}{
		{"lost events", nl.Event{Kind: nl.Overflow}, tunnel, parent, all},
		{"our device", nl.Event{Kind: nl.LinkEvent, Link: tunnel}, tunnel, parent, all},
		{"underlay", nl.Event{Kind: nl.LinkEvent, Link: parent}, tunnel, parent, all},
		{"another link", nl.Event{Kind: nl.LinkEvent, Link: other}, tunnel, parent, ""},
		{"another link while ours is missing", nl.Event{Kind: nl.LinkEvent, Link: other}, 0, parent, all},
		{"another link while the underlay is missing", nl.Event{Kind: nl.LinkEvent, Link: other}, tunnel, 0, all},
		{"own address", nl.Event{Kind: nl.AddrEvent, Link: tunnel}, tunnel, parent, "listener addresses routes"},
		{"underlay address", nl.Event{Kind: nl.AddrEvent, Link: parent}, tunnel, parent, "device routes"},
		{"pod's address", nl.Event{Kind: nl.AddrEvent, Link: other}, tunnel, parent, ""},
		{"any address while the underlay is missing", nl.Event{Kind: nl.AddrEvent, Link: other}, tunnel, 0, "device routes"},
		{"own route", nl.Event{Kind: nl.RouteEvent, Link: tunnel}, tunnel, parent, "routes"},
		{"underlay route", nl.Event{Kind: nl.RouteEvent, Link: parent}, tunnel, parent, ""},
		{
			"underlay route of another table", nl.Event{Kind: nl.RouteEvent, Link: parent, OtherTable: true},
			tunnel, parent, "routes",
		},
		{"direct route", nl.Event{Kind: nl.RouteEvent, Link: parent, Protocol: 155}, tunnel, parent, "routes"},
		{"pod's route", nl.Event{Kind: nl.RouteEvent, Link: other}, tunnel, parent, ""},
		{
			"another's route to pods of a peer",
			nl.Event{Kind: nl.RouteEvent, Link: other, Dst: netip.MustParsePrefix("10.244.2.7/32")}, tunnel, parent, "routes",
		},
		{
			"another's route elsewhere",
			nl.Event{Kind: nl.RouteEvent, Link: other, Dst: netip.MustParsePrefix("10.0.0.0/8")}, tunnel, parent, "",
		},
		{"route over several links", nl.Event{Kind: nl.RouteEvent, Protocol: 155}, tunnel, parent, "routes"},
		{"own neighbor", nl.Event{Kind: nl.NeighEvent, Link: tunnel}, tunnel, parent, "forwarding entries neighbours"},
		{"underlay neighbor", nl.Event{Kind: nl.NeighEvent, Link: parent}, tunnel, parent, ""},
		{"forwarding of all", nl.Event{Kind: nl.NetconfEvent, Link: -1}, tunnel, parent, "sysctls"},
		{"forwarding of another", nl.Event{Kind: nl.NetconfEvent, Link: other}, tunnel, parent, ""},
		{"rule", nl.Event{Kind: nl.RuleEvent}, tunnel, parent, "routes"},
	} {
		t.Run(k.name, func(t *testing.T) {
			b.kernel.cacheLinks(links{tunnel: k.tunnel, parent: k.parent})
			var names []string
			for _, target := range b.affectedTargets([]nl.Event{k.event, k.event}) {
				names = append(names, strings.TrimPrefix(target.Name(), "vxlan "))
			}
			assert.Equal(t, k.want, strings.Join(names, " "))
		})
	}
}

// StrictFilters returns the links whose rp_filter drops packets of pods.
func (b *Backend) StrictFilters() []string { return b.strictFilters() }

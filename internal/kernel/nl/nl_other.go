//go:build !linux

package nl

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// This file has only the parts that portable code names. The Linux files document them.

var errUnsupported = fmt.Errorf("route netlink needs Linux: %w", errors.ErrUnsupported)

type Conn struct{}

func Open() (*Conn, error) { return nil, errUnsupported }

func OpenIn(*netns.NS) (*Conn, error) { return nil, errUnsupported }

func (c *Conn) Close() {}

func (c *Conn) NS() *netns.NS { return nil }

func (c *Conn) MoveLink(netlink.Link, *netns.NS, string, int) error { return errUnsupported }

func (c *Conn) Link(string) (netlink.Link, error)               { return nil, errUnsupported }
func (c *Conn) LinkByIndex(int) (netlink.Link, error)           { return nil, errUnsupported }
func (c *Conn) Links() ([]netlink.Link, error)                  { return nil, errUnsupported }
func (c *Conn) Addrs(netlink.Link, int) ([]netlink.Addr, error) { return nil, errUnsupported }
func (c *Conn) Routes(*netlink.Route, uint64, int) ([]netlink.Route, error) {
	return nil, errUnsupported
}
func (c *Conn) RouteTo(netip.Addr) ([]netlink.Route, error)   { return nil, errUnsupported }
func (c *Conn) Rules(int) ([]netlink.Rule, error)             { return nil, errUnsupported }
func (c *Conn) Neighbors(int, int) ([]netlink.Neigh, error)   { return nil, errUnsupported }
func (c *Conn) FDB(int) ([]netlink.Neigh, error)              { return nil, errUnsupported }
func (c *Conn) Sysctl(string) (string, error)                 { return "", errUnsupported }
func (c *Conn) SetSysctl(string, string) (bool, error)        { return false, errUnsupported }
func (c *Conn) KeepAdvertisements() error                     { return errUnsupported }
func (c *Conn) AwaitLocalRoutes() error                       { return errUnsupported }
func (c *Conn) AddLink(netlink.Link) error                    { return errUnsupported }
func (c *Conn) DelLink(netlink.Link) error                    { return errUnsupported }
func (c *Conn) SetUp(netlink.Link) error                      { return errUnsupported }
func (c *Conn) SetNoLinkLocal(netlink.Link) error             { return errUnsupported }
func (c *Conn) SetDown(netlink.Link) error                    { return errUnsupported }
func (c *Conn) SetMTU(netlink.Link, int) error                { return errUnsupported }
func (c *Conn) SetMAC(netlink.Link, net.HardwareAddr) error   { return errUnsupported }
func (c *Conn) SetName(netlink.Link, string) error            { return errUnsupported }
func (c *Conn) SetAlias(netlink.Link, string) error           { return errUnsupported }
func (c *Conn) SetARP(netlink.Link, bool) error               { return errUnsupported }
func (c *Conn) ReplaceAddr(netlink.Link, *netlink.Addr) error { return errUnsupported }
func (c *Conn) DelAddr(netlink.Link, *netlink.Addr) error     { return errUnsupported }
func (c *Conn) AddRoute(*netlink.Route) error                 { return errUnsupported }
func (c *Conn) ReplaceRoute(*netlink.Route) error             { return errUnsupported }
func (c *Conn) DelRoute(*netlink.Route) error                 { return errUnsupported }

func ReadBridgeNetfilter(string) (BridgeNetfilter, error) {
	return BridgeNetfilter{}, errUnsupported
}

func EnableBridgeNetfilter(string) error { return errUnsupported }

func (c *Conn) FarEnds(string) ([]FarEnd, error) { return nil, errUnsupported }

func (v *View) FarEnds(*Conn, string, map[int]FarEnd) ([]FarEnd, error) { return nil, errUnsupported }

type Subscription struct{}

func Subscribe(*netns.NS, ...EventKind) (*Subscription, error) { return nil, errUnsupported }

func (s *Subscription) Receive(context.Context) ([]Event, error) { return nil, errUnsupported }

func (s *Subscription) Close() error { return nil }

type View struct{}

func OpenView() (*View, error) { return nil, errUnsupported }

func (v *View) Run(context.Context) error { return errUnsupported }

func (v *View) Close() {}

func (v *View) Subscribe(*netns.NS, ...EventKind) (*Subscription, error) { return nil, errUnsupported }

func (v *View) Links(*Conn) ([]netlink.Link, error) { return nil, errUnsupported }

func (v *View) Addrs(*Conn, netlink.Link, int) ([]netlink.Addr, error) { return nil, errUnsupported }

//go:build !linux

package filter

import (
	"context"
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// table cannot exist on this platform, where no [nft.Conn] can be opened.
type table struct{}

func newTable(*nft.Conn, tableConfig) *table { return nil }

func lacksFIB() bool { return true }

func changeBlindly(*nft.Conn, []member, bool) error { return errors.ErrUnsupported }

func readMembers(*nft.Conn, int) (map[member]struct{}, error) { return nil, errors.ErrUnsupported }

func (t *table) hasMembers(group) (bool, error) { return false, errors.ErrUnsupported }

func (t *table) change([]member, bool) (bool, error) { return false, errors.ErrUnsupported }

func (t *table) uplinks() ([]string, error) { return nil, errors.ErrUnsupported }

func (t *table) setUplinks([]string) error { return errors.ErrUnsupported }

func (t *table) clients() ([]nft.Range, error) { return nil, errors.ErrUnsupported }

func (t *table) setClients([]nft.Range) error { return errors.ErrUnsupported }

func readDrops(*nft.Conn) (Drops, error) { return Drops{}, errors.ErrUnsupported }

func (t *table) isMissing() (bool, error) { return false, errors.ErrUnsupported }

func (t *table) InForce() (bool, error) { return false, errors.ErrUnsupported }

func (t *table) Rewrite() error { return errors.ErrUnsupported }

func (t *table) Try() error { return errors.ErrUnsupported }

// routes cannot be read on this platform.
type routes struct{}

func (f *Backend) withRoutes(func(*routes) error) error { return errors.ErrUnsupported }

func (r *routes) to(netip.Addr) exit { return exit{} }

func (r *routes) isLocal(netip.Addr) bool { return false }

func (r *routes) linkHas(string, netip.Addr) bool { return false }

func (r *routes) outward(*nodes, linkTest) ([]route, int, error) {
	return nil, 0, errors.ErrUnsupported
}

func (r *routes) allLinks(context.Context) ([]link, error) { return nil, errors.ErrUnsupported }

func (r *routes) filtersBridge(string, bool) bool { return false }

func (r *routes) hasStrictRPFilter(string) bool { return false }

func (r *routes) hasConntrackEntries() bool { return false }

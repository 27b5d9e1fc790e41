//go:build !linux

package filter

import (
	"errors"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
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

func outward(*hostnet.Routes, *hostfirewall.Nodes, linkTest) ([]route, int, error) {
	return nil, 0, errors.ErrUnsupported
}

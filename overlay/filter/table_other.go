//go:build !linux

package filter

import (
	"errors"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// table cannot exist on this platform, where no [nft.Conn] can be opened.
type table struct{}

func newTable(*nft.Conn, tableConfig) *table { return nil }

func lacksFIB() bool { return true }

func changeBlindly(*nft.Conn, []member, bool) error { return errors.ErrUnsupported }

func (t *table) members() (map[member]struct{}, error) { return nil, errors.ErrUnsupported }

func (t *table) hasMembers(group) (bool, error) { return false, errors.ErrUnsupported }

func (t *table) change([]member, bool) error { return errors.ErrUnsupported }

func (t *table) uplinks() ([]string, error) { return nil, errors.ErrUnsupported }

func (t *table) setUplinks([]string) error { return errors.ErrUnsupported }

func (t *table) drops() (Drops, error) { return Drops{}, errors.ErrUnsupported }

func (t *table) InForce() (bool, error) { return false, errors.ErrUnsupported }

func (t *table) Rewrite() error { return errors.ErrUnsupported }

func (t *table) Try() error { return errors.ErrUnsupported }

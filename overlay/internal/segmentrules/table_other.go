//go:build !linux

package segmentrules

import (
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

const nodesSet, refusedSet = "", ""

// table cannot exist on this platform, where no [nft.Conn] can be opened.
type table struct{}

func newTable(*nft.Conn, Config, []netip.Addr) *table { return nil }

func (t *table) InForce() (bool, error) { return false, errors.ErrUnsupported }

func (t *table) Rewrite() error { return errors.ErrUnsupported }

func (t *table) Try() error { return errors.ErrUnsupported }

func readAddresses(*nft.Conn, string) ([]netip.Addr, error) { return nil, errors.ErrUnsupported }

func changeNodes(*nft.Conn, []netip.Addr, bool) error { return errors.ErrUnsupported }

func (d *Drops) add(*nft.Conn) error { return errors.ErrUnsupported }

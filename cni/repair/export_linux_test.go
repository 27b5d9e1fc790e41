package repair

import (
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// RecheckAfter is the time after which the keeper reads its table again, even if it has noticed no change.
const RecheckAfter = recheckAfter

// UseFamily makes the keeper write its table in another family of nftables.
func (k *Keeper) UseFamily(family byte) {
	k.neighbors.table = nft.NewKeeper("", family, neighbor.TableName(k.config.Network))
}

// HasPortRules reports whether the table has exactly the keeper's rules.
func (k *Keeper) HasPortRules() (inForce bool) {
	_ = k.neighbors.table.Do(func(conn *nft.Conn) (err error) { // an error counts as no
		inForce, err = neighbor.NewTable(conn, k.neighbors.addrs.Load().ranges()).InForce()
		return err
	})
	return inForce
}

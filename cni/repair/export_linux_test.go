package repair

import (
	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// UseFamily makes the keeper write its table in another family of nftables.
func (k *Keeper) UseFamily(family byte) {
	k.neighbors.table = nft.NewKeeper("", family, neighbor.TableName(k.config.Network))
}

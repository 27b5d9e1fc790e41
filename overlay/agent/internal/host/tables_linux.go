package host

import (
	"errors"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// RemoveTables deletes the nftables tables with a name in the families inet and bridge, if they exist.
func RemoveTables(name string) error {
	return errors.Join(removeTable(unix.NFPROTO_INET, name), removeTable(unix.NFPROTO_BRIDGE, name))
}

func removeTable(family byte, name string) error {
	table, err := nft.Open(nil, family, name)
	if err == nil {
		defer table.Close()
		err = table.Remove()
	}

	if errors.Is(err, errors.ErrUnsupported) { // such a kernel has no table
		return nil
	}
	return err
}

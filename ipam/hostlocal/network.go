package hostlocal

import (
	"errors"
	"io/fs"
	"net/netip"
	"path/filepath"
)

// networkAttribute is the extended attribute with the network of a lease. The file's content has no room for it, and an
// attribute goes with its file, whichever program removes that.
const networkAttribute = "user.cnikit.network"

// ownNetwork is recorded for the network that the directory is named after, so that both can be renamed together.
const ownNetwork = "."

// Network returns the network that SetNetwork has recorded for a lease, or "". See [ipam.WithNetwork].
func (t *tx) Network(addr netip.Addr) (string, error) {
	name, err := t.sys().Attribute(t.path(addr.String()), networkAttribute)
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, errors.ErrUnsupported):
		return "", nil
	case name == ownNetwork:
		return filepath.Base(t.store.dir), nil
	}
	return name, err
}

// SetNetwork records the network of a lease, unless the file system or a security module refuses attributes.
func (t *tx) SetNetwork(addr netip.Addr, name string) error {
	if name == filepath.Base(t.store.dir) {
		name = ownNetwork
	}

	err := t.sys().SetAttribute(t.path(addr.String()), networkAttribute, name)
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission) {
		return nil
	}
	return err
}

package hostlocal

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	naming "github.com/cnikit/cnikit/internal/names"
)

// networkAttribute is the extended attribute with the network of a lease. The file's content has no room for it, and an
// attribute goes with its file, whichever program removes that.
const networkAttribute = "user.cnikit.network"

// ownNetwork is recorded for the network that the directory is named after, so that both can be renamed together.
const ownNetwork = "."

// networksPath returns the directory with an empty file for each network whose attribute could not be set.
func (s *Store) networksPath() string { return filepath.Join(s.scratch, "networks") }

// Network implements [ipam.ReadTx].
func (t *tx) Network(addr netip.Addr) (string, error) {
	name, err := t.sys().Attribute(t.path(addr.String()), networkAttribute)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case err != nil && !attributesRefused(err):
		return "", err
	case name == ownNetwork:
		return filepath.Base(t.store.dir), nil
	case name == "":
		return t.unrecordedNetwork()
	}
	return name, nil
}

// unrecordedNetwork is the result of Network for a lease without the attribute.
func (t *tx) unrecordedNetwork() (string, error) {
	dir := t.store.networksPath()
	networks, err := t.sys().Names(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	if len(networks) == 0 {
		return "", nil
	}

	slices.Sort(networks)
	err = fmt.Errorf("%w: %s does not allow extended attributes, and may have leases of %s; "+
		"give each network its own store, or remove the file of a network that is gone from %s",
		errors.ErrUnsupported, t.store.dir, strings.Join(networks, " and "), dir)
	if len(networks) == 1 {
		return networks[0], err
	}
	return "", err
}

// SetNetwork implements [ipam.Tx].
func (t *tx) SetNetwork(addr netip.Addr, name string) error {
	value := name
	if name == filepath.Base(t.store.dir) {
		value = ownNetwork
	}

	err := t.sys().SetAttribute(t.path(addr.String()), networkAttribute, value)
	if attributesRefused(err) {
		return t.noteNetwork(name)
	}
	return err
}

// attributesRefused reports whether the file system or a security module does not allow extended attributes.
func attributesRefused(err error) bool {
	return errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission)
}

// noteNetwork records durably that a network has leases without the attribute.
func (t *tx) noteNetwork(name string) error {
	if fault := naming.Identifier(name); fault != "" {
		return fmt.Errorf("network=%q %s", name, fault)
	}

	dir := t.store.networksPath()
	if err := t.sys().MakeDir(dir, 0o700); err != nil {
		return err
	}

	f, err := t.sys().Open(filepath.Join(dir, name), os.O_RDONLY|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	if err := f.Close(); err != nil || t.store.noSync {
		return err
	}
	return t.sys().SyncDir(dir) // also for an existing file, whose writer may have been killed before its sync
}

package plugin

import (
	"cmp"
	"net/url"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// referenceType is the type of the reference plugin, which uses the same directory.
const referenceType = "host-local"

// UsesStore reports whether the configured IPAM plugin keeps a network's leases in [Config.Store]. cnikit-ipam and
// host-local do. A plugin of this package with another type does once one of its ADDs has used that directory: the
// directory alone proves nothing, because it may be left from a former IPAM plugin.
func (c Config) UsesStore(network string) bool {
	if c.hasKnownType() {
		return true
	}

	_, err := os.Lstat(c.typeFile(network))
	return err == nil
}

func (c Config) hasKnownType() bool { return c.IPAM.Type == Type || c.IPAM.Type == referenceType }

func (c Config) dataDir() string { return cmp.Or(c.IPAM.DataDir, hostlocal.DefaultDataDir) }

// typeFile returns the path of an empty file beside the index, which says that the configured type uses the store.
func (c Config) typeFile(network string) string {
	return filepath.Join(c.dataDir(), ".cnikit", network, "type."+url.PathEscape(c.IPAM.Type))
}

// recordType writes the type file after an allocation, if the allocator uses the store. A failed allocation counts too,
// so that an agent learns of a full range.
func recordType(r *cni.Request[Config], a ipam.Allocator, leases []ipam.Lease) {
	c := r.Config
	if c.IPAM.Type == "" || c.UsesStore(r.Network) {
		return
	}

	_, usesStore := a.(onDisk)
	if !usesStore && len(leases) > 0 {
		_, err := os.Lstat(filepath.Join(c.dataDir(), r.Network, leases[0].Address.Addr().String()))
		usesStore = err == nil
	}
	if usesStore {
		_ = os.WriteFile(c.typeFile(r.Network), nil, 0o600) // the next ADD tries again
	}
}

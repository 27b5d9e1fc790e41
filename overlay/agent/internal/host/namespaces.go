package host

import (
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// NamespaceDir is where runtimes mount the network namespaces of pods.
const NamespaceDir = "/var/run/netns"

// MountedAddresses returns the IPs in the namespaces that are mounted in a directory. It needs no CAP_SYS_ADMIN.
func MountedAddresses(dir string) (all []netip.Addr, _ error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	conn, err := nl.Open()
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	for _, e := range entries {
		addrs, err := conn.NamespaceAddrs(filepath.Join(dir, e.Name()))
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // its pod has just ended
			return nil, err
		}
		all = append(all, addrs...)
	}
	return all, nil
}

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/ipam"
)

// attached is the set of a network's attachments. Each container is also listed without an interface name, because
// the leases that old versions of host-local wrote name only the container.
type attached map[ipam.Owner]bool

func (a attached) add(containerID, ifName string) {
	a[ipam.Owner{ContainerID: containerID, IfName: ifName}] = true
	a[ipam.Owner{ContainerID: containerID}] = true
}

// liveAttachments returns the attachments of a network. It fails if a file is unreadable, because that file's
// attachment may still be alive.
func (o options) liveAttachments(network string) (attached, error) {
	live := attached{}
	if o.attachments != "" {
		list, err := chain.LoadAttachments(o.attachments)
		for _, a := range list {
			live.add(a.ContainerID, a.IfName)
		}
		return live, err
	}

	for _, dir := range o.cache {
		if err := live.readDirectory(dir, network); err != nil {
			return nil, fmt.Errorf("read the runtime's cache: %w", err)
		}
	}
	return live, live.readChain(chain.DefaultCacheDir, network)
}

// readDirectory reads the cache directory of any runtime: libcni writes to results, Multus to
// multus/results and cni/chain to attachments. It fails if none of them exists, because the runtime
// may use another directory.
func (a attached) readDirectory(dir, network string) error {
	libcniErr := a.readCache(filepath.Join(dir, "results"), network)
	if libcniErr != nil && !errors.Is(libcniErr, fs.ErrNotExist) {
		return libcniErr
	}

	multusErr := a.readCache(filepath.Join(dir, "multus", "results"), network)
	if multusErr != nil && !errors.Is(multusErr, fs.ErrNotExist) {
		return multusErr
	}

	if _, err := os.Stat(filepath.Join(dir, "attachments")); err != nil && libcniErr != nil && multusErr != nil {
		return fmt.Errorf("%w; set its path with -cache, or pass a list with -attachments", libcniErr)
	}
	return a.readChain(dir, network)
}

// readChain reads the cache of cni/chain. If a file is damaged, its name still identifies the
// attachment, unless the name is a hash.
func (a attached) readChain(dir, network string) error {
	cached, err := chain.Runner{CacheDir: dir}.Cached(nil)
	if err != nil {
		return err
	}

	for _, c := range cached {
		if c.Network == "" {
			return fmt.Errorf("%s: an attachment cannot be read: %w; remove its file if its container is gone, "+
				"or pass a list with -attachments", dir, c.Err)
		}
		if c.Network == network {
			a.add(c.ContainerID, c.IfName)
		}
	}
	return nil
}

// readCache reads libcni's cache, which has one file per attachment.
func (a attached) readCache(dir, network string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}

	for _, e := range entries {
		if e.IsDir() {
			continue // libcni skips directories too, so cni/chain stages its files in one
		}

		path := filepath.Join(dir, e.Name())
		data, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue // detached since the listing
		}
		if err != nil {
			return err
		}

		var c struct{ Kind, NetworkName, ContainerID, IfName string }
		if err := json.Unmarshal(data, &c); err != nil || c.Kind != "cniCacheV1" {
			return fmt.Errorf(
				"%s is not an attachment of libcni; remove it if its container is gone, or pass a list with -attachments", path)
		}
		if c.NetworkName == network {
			a.add(c.ContainerID, c.IfName)
		}
	}
	return nil
}

package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// network is a network with its ranges and leases.
type network struct {
	name    string
	plugin  string // type of the plugin that has the "ipam" key
	dir     string
	subnets []netip.Prefix
	store   *hostlocal.Store
	pool    *ipam.Pool
}

// open reads the configuration of a network and opens its leases. It refuses other IPAM plugins,
// because the directory would belong to another network.
func open(path string, anyType bool) (*network, error) {
	list, err := chain.Load(path)
	if err != nil {
		return nil, err
	}

	for _, p := range list.Plugins {
		data, err := p.MarshalJSON()
		if err != nil {
			return nil, err
		}
		var c plugin.Config
		if err := json.Unmarshal(data, &c); err != nil {
			return nil, fmt.Errorf("read plugin %s of %s: %w", p.Type, path, err)
		}

		switch {
		case c.IPAM.Type == "":
		case anyType || c.UsesStore(list.Name):
			return openConfig(list.Name, p.Type, c)
		default:
			return nil, fmt.Errorf(
				"%s: ipam.type %q is not known to store leases in host-local's format (known types: %s); pass -any-type if it does",
				path, c.IPAM.Type, plugin.Type+", host-local")
		}
	}
	return nil, fmt.Errorf("%s: no plugin has the key ipam.type; pass the configuration of a network that uses IPAM", path)
}

// openConfig opens the lease store and the pool of an IPAM configuration. It fails if the lease directory is missing.
func openConfig(name, pluginType string, c plugin.Config) (*network, error) {
	sets, err := c.RangeSets()
	if err != nil {
		return nil, err
	}
	opts, err := c.PoolOptions()
	if err != nil {
		return nil, err
	}

	store, err := c.Store(name)
	if err != nil {
		return nil, err
	}
	pool, err := ipam.NewPool(store, opts, sets...)
	if err != nil {
		return nil, err
	}

	n := &network{
		name: name, plugin: pluginType, dir: filepath.Join(cmp.Or(c.IPAM.DataDir, hostlocal.DefaultDataDir), name),
		store: store, pool: pool,
	}
	for _, r := range slices.Concat(sets...) {
		n.subnets = append(n.subnets, r.Subnet)
	}

	if _, err := os.Stat(n.dir); errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s does not exist: nothing was ever attached, or name or dataDir differ", n.dir)
	}
	return n, nil
}

// inspect reads the leases.
func (n *network) inspect(ctx context.Context) (*report, error) {
	s := &report{network: n.name, dir: n.dir}
	var err error
	if s.usage, err = n.pool.Usage(ctx); err != nil {
		return nil, err
	}
	if s.problems, err = n.store.Damaged(ctx); err != nil {
		return nil, err
	}

	booted := bootTime()
	outside := map[string]bool{}
	for _, l := range s.usage.Outside {
		outside[l.Address.Addr().String()] = true
	}

	err = n.store.View(ctx, func(tx ipam.ReadTx) error {
		for r, err := range tx.All() {
			if err != nil || r.Owner == (ipam.Owner{}) {
				continue // already listed in s.problems
			}

			written := n.written(r)
			s.leases = append(s.leases, lease{
				Reservation: r, written: written, stale: written.Before(booted), outside: outside[r.Address.String()],
			})
		}
		return nil
	})

	slices.SortFunc(s.leases, func(a, b lease) int { return a.Address.Compare(b.Address) })
	return s, err
}

// bootTime returns when the machine started according to its present clock, or the zero time. It serves only a remark,
// because the clock may have been set since a lease was written.
func bootTime() time.Time {
	uptime, _ := os.ReadFile("/proc/uptime")
	var seconds float64
	if _, err := fmt.Sscan(string(uptime), &seconds); err != nil {
		return time.Time{}
	}
	return time.Now().Add(-time.Duration(seconds * float64(time.Second)))
}

// written returns the modification time of a lease's file, or the zero time if the file doesn't exist.
func (n *network) written(r ipam.Reservation) time.Time {
	info, err := os.Lstat(filepath.Join(n.dir, r.Address.String()))
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}

// release frees each lease that no ADD has renewed since it was read, and returns their number.
func (n *network) release(ctx context.Context, leases []lease) (released int, _ error) {
	err := n.store.Update(ctx, func(tx ipam.Tx) error {
		var errs []error
		for _, l := range leases {
			if n.written(l.Reservation).Equal(l.written) {
				errs = append(errs, tx.Release(l.Address, l.Owner))
				released++
			}
		}
		return errors.Join(errs...)
	})
	return released, err
}

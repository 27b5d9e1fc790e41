package wireguard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// kernel is the shared part of the stores.
type kernel struct {
	config     Config
	wanted     *wanted
	guard      *guard
	endpoints  endpoints
	handshaker handshaker

	// These are from the last observation or write.
	index, parent atomic.Int64           // of the device, and of the link with the node's address; 0: absent
	public        atomic.Pointer[string] // the device's public key
	hasPeers      atomic.Bool
	conflicts     hostnet.Conflicts

	// keyWritten tells Watch that its last poll of the key files is out of date. Otherwise it would miss a change that
	// undoes the write, such as the removal of a new file.
	keyWritten atomic.Bool

	dialer hostnet.Dialer

	clientMu sync.Mutex
	client   *wgctrl.Client // nil: not open
}

func newKernel(c Config, w *wanted) *kernel {
	k := &kernel{config: c, wanted: w}
	k.guard = &guard{kernel: k, table: nft.NewKeeper("", unix.NFPROTO_INET, c.table())}
	k.endpoints.peers = map[wgtypes.Key]endpoint{}
	k.handshaker.woken = make(chan struct{}, 1)
	return k
}

func (k *kernel) stores() stores {
	return stores{
		devices:    batch.Store[string, device]{Read: k.observeDevices, Write: batch.Each(k.connect, k.writeDevice)},
		keys:       batch.Store[string, identity]{Read: k.observeKey, Write: batch.Each(k.connect, k.writeKey)},
		addresses:  hostnet.Entries{Device: k.config.Device, Find: k.findDevice}.Addresses(),
		peers:      batch.Store[wgtypes.Key, peer]{Read: k.observePeers, Write: k.writePeers},
		routes:     batch.Store[netip.Prefix, route]{Read: k.observeRoutes, Write: k.writeRoutes},
		blackholes: batch.Store[netip.Prefix, blackhole]{Read: k.observeBlackholes, Write: k.writeBlackholes},
		guard:      batch.Store[guarded, struct{}]{Read: k.guard.observe, Write: k.guard.write},
	}
}

func (k *kernel) connect() (*hostnet.Conn, error) { return k.dialer.Connect(k.config.NetNS) }

func (k *kernel) sysctlConn() (hostnet.SysctlConn, error) { return k.connect() }

func (k *kernel) close() {
	k.clientMu.Lock()
	defer k.clientMu.Unlock()

	if k.client != nil {
		_ = k.client.Close()
		k.client = nil
	}
	k.dialer.Close()
}

// withClient calls do with the wgctrl client. It opens a new client after an error, because a client does not
// notice that the kernel's module has been loaded.
func (k *kernel) withClient(do func(*wgctrl.Client) error) error {
	k.clientMu.Lock()
	defer k.clientMu.Unlock()

	c, err := k.connect()
	if err == nil && k.client == nil {
		err = c.NS().Call(func() (err error) {
			k.client, err = wgctrl.New()
			return err
		})
	}
	if err != nil {
		return err
	}

	if err = do(k.client); err != nil {
		_ = k.client.Close()
		k.client = nil
	}
	return err
}

// configure changes the device. The caller has made sure that it is ours.
func (k *kernel) configure(change wgtypes.Config) error {
	err := k.withClient(func(c *wgctrl.Client) error { return c.ConfigureDevice(k.config.Device, change) })
	if err != nil {
		return fmt.Errorf("configure device %s: %w", k.config.Device, err)
	}
	return nil
}

// readSettings returns the settings of the link that has the device's name, whoever owns it.
func (k *kernel) readSettings() (s settings, _ error) {
	err := k.withClient(func(c *wgctrl.Client) error {
		d, err := c.Device(k.config.Device)
		if err != nil {
			return err
		}

		s = settings{port: d.ListenPort, mark: d.FirewallMark, peers: d.Peers}
		if d.PrivateKey != (wgtypes.Key{}) {
			s.secret.key = &d.PrivateKey
		}
		return nil
	})
	if err != nil {
		return settings{}, fmt.Errorf("read device %s: %w", k.config.Device, err)
	}
	return s, nil
}

// settings returns the settings of the backend's device, which may be missing.
func (k *kernel) settings() (settings, error) {
	_, link, err := k.device()
	if link == nil {
		return settings{}, err
	}
	return k.readSettings()
}

// device returns the connection, and the backend's device or nil.
func (k *kernel) device() (*hostnet.Conn, netlink.Link, error) {
	c, err := k.connect()
	if err != nil {
		return nil, nil, err
	}

	link, err := c.BriefLink(k.config.Device)
	foreign := err == nil && !k.hasOurAlias(link)
	if errors.Is(err, nl.ErrNotFound) || foreign {
		return c, nil, nil
	}
	if err != nil {
		return nil, nil, err
	}
	return c, link, nil
}

// requireDevice is like device, but a missing device is an error that matches [nl.ErrNotFound].
func (k *kernel) requireDevice() (*hostnet.Conn, netlink.Link, error) {
	c, link, err := k.device()
	if err == nil && link == nil {
		err = hostnet.NoDevice(k.config.Device)
	}
	return c, link, err
}

func (k *kernel) hasOurAlias(l netlink.Link) bool { return l.Attrs().Alias == k.config.alias() }

// Present reports whether the kernel has a device, a route or the table of the backend, also of an earlier process,
// or whether the key file has a key that a backend has used. A key that [MakeKey] has only prepared does not count.
// Like [Backend.Cleanup] it needs neither a topology nor a kernel with WireGuard.
func (b *Backend) Present(context.Context) (present bool, _ error) {
	k := b.kernel
	c, err := k.connect()
	if err != nil {
		return false, fmt.Errorf("look for wireguard: %w", err)
	}

	links, linksErr := c.Links()
	table, tableErr := k.guard.exists()
	err = hostnet.EachMainRoute(c, func(r *nl.Route) {
		present = present || k.owns(r, routeMetric) || k.owns(r, blackholeMetric)
	})

	// One object is proof enough, so errors matter only if we found none.
	if present || table || slices.ContainsFunc(links, k.ours) || wasUsed(k.config.KeyFile) {
		return true, nil
	}
	if err := errors.Join(linksErr, tableErr, err); err != nil {
		return false, fmt.Errorf("look for wireguard: %w", err)
	}
	return false, nil
}

// Cleanup implements [overlay.Backend]. It removes the device, the routes, the guard and the key files. Sysctls are not
// changed back: other programs may now depend on them. The engine of the backend's targets must not run. Cleanup needs
// neither a topology nor a kernel with WireGuard, and also removes the state of an earlier process.
func (b *Backend) Cleanup(ctx context.Context) error {
	s := b.kernel.stores()
	for _, step := range []func() error{
		b.kernel.removeDevices,
		func() error { return s.routes.Clear(ctx) },
		func() error { return s.blackholes.Clear(ctx) },
		b.kernel.guard.remove,
		func() error { return removeSecrets(b.config.KeyFile) },
	} {
		err := ctx.Err()
		if err == nil {
			err = step()
		}
		if err != nil {
			return fmt.Errorf("clean up wireguard: %w", err)
		}
	}
	return nil
}

// underlay returns the link with the node's address, which is zero if there is none.
func (k *kernel) underlay(c *hostnet.Conn) (hostnet.Uplink, error) {
	own := k.wanted.localNode().Underlay
	if !own.IsValid() {
		return hostnet.Uplink{}, nil
	}

	u, err := hostnet.FindUnderlay(c, own, int(k.index.Load()))
	k.parent.Store(int64(u.Index))
	return u, err
}

// desiredMTU returns the MTU that the device must have, or 0 while no link has the node's address. WireGuard lets the
// kernel fragment its packets, so a narrower path costs only speed.
func (k *kernel) desiredMTU(c *hostnet.Conn) (int, error) {
	u, err := k.underlay(c)
	if u.Index == 0 || err != nil {
		return 0, err
	}

	self := k.wanted.localNode()
	link, err := hostnet.LikelyUplink(c, u, self.Underlay)
	if err != nil {
		return 0, err
	}

	overhead := overheadOver(self.Underlay)
	maxMTU := hostnet.InnerMTU(link.UsableMTU, overhead)
	switch {
	case link.Index != 0 && k.config.MTU > maxMTU:
		return 0, obstacleError(hostnet.MTUTooLarge(k.config.MTU, link.Name, link.UsableMTU, overhead))
	case hostnet.TunnelAddress(self, netip.IPv6Unspecified()).IsValid():
		maxMTU = max(maxMTU, hostnet.MinIPv6MTU)
	}
	return cmp.Or(k.config.MTU, maxMTU), nil
}

func (k *kernel) mtu() int {
	c, err := k.connect()
	if err != nil {
		return 0
	}
	mtu, _ := k.desiredMTU(c) // the device reports the error
	return mtu
}

// findings returns the reasons why the host loses packets although all targets have converged.
func (k *kernel) findings() (found reconcile.Findings) {
	c, err := k.connect()
	own := k.wanted.localNode().Underlay
	if err != nil || !own.IsValid() {
		return nil
	}

	if u, err := k.underlay(c); err == nil { // the device reports the error
		found = hostnet.UnderlayFindings(own, u)
	}
	return append(found, k.conflicts.Findings()...)
}

func (k *kernel) findDevice(bool) (hostnet.EntryConn, int, error) {
	c, link, err := k.device()
	if link == nil {
		return nil, 0, err
	}
	return c, link.Attrs().Index, nil
}

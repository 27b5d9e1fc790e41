package vxlan

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// addrGenModeNone prevents IPv6 from creating link-local addresses (linux/if_link.h).
const addrGenModeNone = "1"

func addrGenMode(device string) string { return "net/ipv6/conf/" + device + "/addr_gen_mode" }

// noLinkLocal prevents a device that is not yet up from creating an address for itself,
// from soliciting routers and from accepting their advertisements. Without IPv6 it does
// nothing. If /proc/sys is read-only, the device may accept advertisements: without an
// address it does not receive any.
func noLinkLocal(conn netConn, link netlink.Link) error {
	device := link.Attrs().Name
	_, err := conn.SetSysctl(addrGenMode(device), addrGenModeNone)
	if err == nil {
		_, err = conn.SetSysctl("net/ipv6/conf/"+device+"/accept_ra", "0")
	}
	if errors.Is(err, unix.EROFS) {
		return conn.SetNoLinkLocal(link)
	}
	if errors.Is(err, nl.ErrNotFound) {
		return nil
	}
	return err
}

// sysctls is the store of the settings that forwarding needs. It does not change other
// sysctls.
type sysctls struct{ k *kernel }

func sysctlStore(k *kernel) reconcile.Store[string, string] { return sysctls{k} }

// Observe implements [reconcile.Store].
func (s sysctls) Observe(context.Context) (map[string]string, error) {
	conn, err := s.k.connect()
	if err != nil {
		return nil, err
	}
	s.k.mu.Lock()
	keys := slices.Clone(s.k.sysctls)
	s.k.mu.Unlock()
	seen := map[string]string{}
	for _, key := range keys {
		value, err := s.read(conn, key)
		if errors.Is(err, nl.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		seen[key] = value
	}
	return seen, nil
}

// read returns a setting. A missing filter counts as the loose filter.
func (s sysctls) read(conn netConn, key string) (string, error) {
	device, ok := strings.CutSuffix(strings.TrimPrefix(key, deviceSysctls), "/rp_filter")
	if !ok {
		return conn.Sysctl(key)
	}
	filter, err := rpFilter(conn, device)
	if err == nil && filter != rpStrict {
		filter = rpLoose
	}
	return filter, err
}

// Apply implements [reconcile.Store]. It ignores the settings of a missing device: an
// event announces the device, and the next observation sets them.
func (s sysctls) Apply(_ context.Context, key, want string, _ *string) error {
	conn, err := s.k.connect()
	if err != nil {
		return err
	}
	if key == ipv6Forwarding {
		if err := conn.KeepAdvertisements(); err != nil {
			return err
		}
	}
	_, err = conn.SetSysctl(key, want)
	if errors.Is(err, nl.ErrNotFound) && strings.HasPrefix(key, deviceSysctls) {
		return nil
	}
	return err
}

// Delete implements [reconcile.Store]. It keeps the setting, because other programs may
// now depend on it.
func (s sysctls) Delete(context.Context, string, string) error { return nil }

// strictFilters returns the links, of uplinks and tunnel, that filter strictly.
func (k *kernel) strictFilters() []string {
	conn, err := k.connect()
	if err != nil {
		return nil
	}
	var links []string
	if u, err := k.underlay(conn); err == nil {
		for _, l := range k.uplinks(conn, u, false) {
			links = append(links, l.name)
		}
	}
	return slices.DeleteFunc(append(links, k.config.Device), func(link string) bool {
		filter, err := rpFilter(conn, link)
		return err != nil || filter != rpStrict
	})
}

// rpFilter returns the effective filter of a link: the greater of its own filter and
// the filter for all links.
func rpFilter(conn netConn, link string) (string, error) {
	own, err := conn.Sysctl(deviceSysctl(link, "rp_filter"))
	if err != nil {
		return "", err
	}
	all, err := conn.Sysctl(deviceSysctl("all", "rp_filter"))
	return max(all, own), err
}

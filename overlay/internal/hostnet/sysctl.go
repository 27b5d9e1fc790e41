package hostnet

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	ipv4Forwarding = "net/ipv4/ip_forward"
	ipv6Forwarding = "net/ipv6/conf/all/forwarding"
	linkSysctls    = "net/ipv4/conf/"

	// These are values of rp_filter (ip-sysctl.rst); 0 disables the filter.
	rpStrict = "1"
	rpLoose  = "2"
)

func linkSysctl(link, name string) string { return linkSysctls + link + "/" + name }

// WantedSysctls returns the sysctls that a node's pods need with these tunnel devices. The devices get a loose
// rp_filter, because packets from node IPs arrive on them too. IPv6 has one forwarding sysctl for all links, and no
// rp_filter.
func WantedSysctls(self overlay.Peer, forwarding bool, devices ...string) map[string]string {
	all := map[string]string{}
	forward := func(key string) {
		if forwarding {
			all[key] = "1"
		}
	}

	for _, cidr := range self.PodCIDRs {
		if !cidr.Addr().Is4() {
			forward(ipv6Forwarding)
			continue
		}
		forward(ipv4Forwarding)
		for _, device := range devices {
			forward(linkSysctl(device, "forwarding"))
			all[linkSysctl(device, "rp_filter")] = rpLoose
		}
	}
	return all
}

// SysctlConn is the part of [nl.Conn] for sysctls.
type SysctlConn interface {
	Sysctl(key string) (string, error)
	SetSysctl(key, value string) (bool, error)
	KeepAdvertisements() error
	AwaitLocalRoutes() error
}

// Sysctls is the [reconcile.Store] for [WantedSysctls]. It reads only the settings that are wanted.
type Sysctls struct {
	Connect func() (SysctlConn, error)
	// IsForeign reports whether another program's link has the name of a device. It may be nil.
	IsForeign func(link string) bool

	mu   sync.Mutex
	keys []string
}

// Want sets the keys that Observe reads.
func (s *Sysctls) Want(settings map[string]string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keys = slices.Sorted(maps.Keys(settings))
}

// Observe implements [reconcile.Store].
func (s *Sysctls) Observe(context.Context) (map[string]string, error) {
	conn, err := s.Connect()
	if err != nil {
		return nil, err
	}

	s.mu.Lock()
	keys := s.keys
	s.mu.Unlock()

	seen := map[string]string{}
	for _, key := range keys {
		value, err := readSysctl(conn, key)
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

// readSysctl returns a setting. A disabled reverse path filter counts as a loose one.
func readSysctl(conn SysctlConn, key string) (string, error) {
	link, isFilter := strings.CutSuffix(strings.TrimPrefix(key, linkSysctls), "/rp_filter")
	if !isFilter {
		return conn.Sysctl(key)
	}

	strict, err := FiltersStrictly(conn, link)
	if strict {
		return rpStrict, nil
	}
	return rpLoose, err
}

// Apply implements [reconcile.Store]. It ignores the settings of a missing or foreign device: an event announces our
// device, and the next observation sets them.
func (s *Sysctls) Apply(_ context.Context, key, want string, _ *string) error {
	setting, ofLink := strings.CutPrefix(key, linkSysctls)
	if ofLink && s.IsForeign != nil && s.IsForeign(path.Dir(setting)) {
		return nil
	}

	conn, err := s.Connect()
	if err != nil {
		return err
	}

	// IPv6 forwarding would remove the routes that the host has learned from router advertisements.
	if key == ipv6Forwarding {
		if err := conn.KeepAdvertisements(); err != nil {
			return err
		}
		_ = conn.AwaitLocalRoutes() // forwarding matters more than a leftover anycast address
	}

	_, err = conn.SetSysctl(key, want)
	if errors.Is(err, nl.ErrNotFound) && ofLink {
		return nil
	}
	return err
}

// Delete implements [reconcile.Store]. It keeps the setting, because other programs may now depend on it.
func (*Sysctls) Delete(context.Context, string, string) error { return nil }

// FiltersStrictly reports whether a link has a strict reverse path filter. The kernel uses the greater of the link's
// value and the value for all links.
func FiltersStrictly(conn SysctlConn, link string) (bool, error) {
	own, err := conn.Sysctl(linkSysctl(link, "rp_filter"))
	if err != nil {
		return false, err
	}
	all, err := conn.Sysctl(linkSysctl("all", "rp_filter"))
	return err == nil && max(all, own) == rpStrict, err
}

// StrictFilter reports a strict reverse path filter, and the packets that it drops.
func StrictFilter(link, lost string) reconcile.Finding {
	name := strings.ReplaceAll(link, ".", "/") // as sysctl(8) writes it
	return reconcile.Finding{
		Code: codes.StrictRPFilter, Subject: link,
		Message: fmt.Sprintf("%s: its reverse path filter is strict and drops %s", link, lost),
		Fix:     fmt.Sprintf("set sysctl net.ipv4.conf.%s.rp_filter=%s", name, rpLoose),
	}
}

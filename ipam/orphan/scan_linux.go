package orphan

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/ipam"
)

// self is this process. Its namespace is the host's, whose addresses do not belong to a container.
const self = "/proc/thread-self"

// scan reads the addresses of all containers on this machine, and the host's veth and netkit pairs.
func scan(n Network) (scanResult, error) {
	here, err := os.Readlink(self + "/ns/net")
	if err != nil {
		return scanResult{}, err
	}

	s := search{
		namespaces: map[string]bool{here: true}, mounts: map[string]bool{},
		found: map[netip.Addr]string{}, reached: map[int]bool{},
	}
	if s.host, err = netif.Current(); err != nil {
		return scanResult{}, err
	}
	defer s.host.Close()

	if s.hostAddrs, err = procNetAddrs(self); err != nil {
		return scanResult{}, err
	}
	if err := s.scanProcesses(); err != nil {
		return scanResult{}, err
	}
	own, err := s.read(self + "/ns/net") // both ends may be in this namespace
	if err != nil {
		return scanResult{}, err
	}

	seen := scanResult{addresses: s.found, hostLinks: map[ipam.Owner]string{}}
	paired := n.paired(own)
	if !paired { // otherwise the host's pairs show the addresses of every container
		seen.forbidden = s.forbidden
	}

	for _, l := range own {
		if o, marked := netif.ParseOwner(l.Alias); marked && o.Network == n.Name {
			seen.hostLinks[ipam.Owner{ContainerID: o.ContainerID, IfName: o.IfName}] = l.Name
			seen.hostLinks[ipam.Owner{ContainerID: o.ContainerID}] = l.Name
		}

		if !l.Paired() || s.reached[l.Index] {
			continue
		}
		if shown := s.scanPeer(l.Name); (!shown || !paired) && !l.isUplink(n.Subnets) {
			seen.hidden = l.Name
		}
	}
	return seen, nil
}

// paired reports whether the plugin connects each container to the host by a veth or netkit pair. A plugin named like
// mynet-ptp may be a third party's, so it counts only if the alias of one such pair names the network.
func (n Network) paired(links []link) bool {
	known := []string{"bridge", "ptp", "cnikit-bridge", "cnikit-ptp", "cnikit-portmap-bridge", "cnikit-portmap-ptp"}
	if slices.Contains(known, n.Plugin) {
		return true
	}

	named := strings.HasSuffix(n.Plugin, "-bridge") || strings.HasSuffix(n.Plugin, "-ptp")
	return named && slices.ContainsFunc(links, func(l link) bool {
		owner, marked := netif.ParseOwner(l.Alias)
		return marked && owner.Network == n.Name && l.Paired()
	})
}

// scanPeer notes the addresses of a host interface's peer, and reports whether the kernel shows them.
func (s *search) scanPeer(name string) bool {
	addrs, err := s.host.PeerAddresses(name)
	for _, addr := range addrs {
		s.note(addr, "the namespace behind "+name)
	}
	return err == nil || errors.Is(err, netif.ErrNotFound)
}

type link struct {
	netif.Link
	addresses []netip.Prefix
}

// isUplink reports whether the interface connects this machine, itself a container, to its host: it
// has an address that the network does not give out.
func (l link) isUplink(subnets []netip.Prefix) bool {
	for _, addr := range l.addresses {
		if slices.ContainsFunc(subnets, func(s netip.Prefix) bool { return s.Contains(addr.Addr()) }) {
			return false
		}
	}
	return len(l.addresses) > 0 && len(subnets) > 0
}

// read retries readOnce for a few seconds while changes interrupt the netlink dump, as on a node that starts many pods.
func (s *search) read(path string) (links []link, err error) {
	const tries, pause = 100, 50 * time.Millisecond
	for range tries {
		if links, err = s.readOnce(path); !errors.Is(err, nl.ErrPartial) {
			break
		}
		time.Sleep(pause)
	}
	return links, err
}

// readOnce returns the interfaces of a namespace, and notes its pairs with the host.
func (s *search) readOnce(path string) ([]link, error) {
	n, err := netif.Open(path)
	if err != nil {
		return nil, err
	}
	defer n.Close()

	all, err := n.Links()
	if err != nil {
		return nil, err
	}

	links := make([]link, 0, len(all))
	for _, l := range all {
		addresses, err := n.Named(l.Name).Addresses()
		if err == nil && l.Paired() && !s.reached[l.Peer] {
			s.reached[l.Peer], err = n.LeadsTo(l.Name, s.host)
		}
		if errors.Is(err, netif.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		links = append(links, link{l, addresses})
	}
	return links, nil
}

// search reads each network namespace that a process is in, holds open or can reach through a
// mount. Runtimes keep the namespaces of pods as mounts, each in its own directory.
type search struct {
	namespaces map[string]bool       // namespaces that were read, by their names in the kernel: "net:[4026531840]"
	mounts     map[string]bool       // mount namespaces whose mounts were read
	found      map[netip.Addr]string // the namespace with each address
	host       *netif.Namespace
	reached    map[int]bool // the host interfaces whose peer was found, by ifindex
	hostAddrs  []netip.Addr // addresses of the host
	forbidden  string       // the path of a namespace that this process may not enter
}

// note records where an address was found. The first place wins, because it has the most readable name.
func (s *search) note(addr netip.Addr, place string) {
	if _, known := s.found[addr]; !known {
		s.found[addr] = place
	}
}

// scanProcesses finds network namespaces through the mounts, threads and open files of every process, and reads them.
func (s *search) scanProcesses() error {
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return err
	}

	// Mounts come first, because their paths are the best names for a message.
	for _, look := range []func(string) error{s.scanMounts, s.scanThreads, s.scanFiles} {
		for _, e := range entries {
			if _, err := strconv.Atoi(e.Name()); err != nil {
				continue
			}

			process := filepath.Join("/proc", e.Name())
			err := look(process)
			if errors.Is(err, fs.ErrPermission) { // the process has privileges that this process lacks
				err = s.scanProcNet(process)
			}
			if err != nil && !isGone(err) {
				return err
			}
		}
	}
	return nil
}

// scanProcNet notes the addresses of a process whose namespace we may not enter. The peer of its
// interface stays unknown, see [scan].
func (s *search) scanProcNet(process string) error {
	addrs, err := procNetAddrs(process)
	if err != nil || slices.Equal(addrs, s.hostAddrs) {
		return err
	}

	for _, addr := range addrs {
		s.note(addr, process+"/net")
	}
	return nil
}

// procNetAddrs returns the sorted addresses in a process's network namespace, from world-readable files in /proc.
func procNetAddrs(process string) (addrs []netip.Addr, err error) {
	routes, err := os.ReadFile(process + "/net/fib_trie")
	if err != nil {
		return nil, err
	}
	addr := netip.Addr{}
	for line := range strings.Lines(string(routes)) {
		if _, text, ok := strings.Cut(line, "|-- "); ok {
			addr, _ = netip.ParseAddr(strings.TrimSpace(text))
		} else if strings.Contains(line, "/32 host LOCAL") {
			addrs = append(addrs, addr)
		}
	}

	six, err := os.ReadFile(process + "/net/if_inet6")
	if err != nil && !errors.Is(err, fs.ErrNotExist) { // the kernel may have no IPv6
		return nil, err
	}
	for line := range strings.Lines(string(six)) {
		digits, _, _ := strings.Cut(line, " ")
		if bytes, err := hex.DecodeString(digits); err == nil && len(bytes) == 16 {
			addrs = append(addrs, netip.AddrFrom16([16]byte(bytes)))
		}
	}

	slices.SortFunc(addrs, netip.Addr.Compare)
	return slices.Compact(addrs), nil // fib_trie lists the same local route in two tables
}

func (s *search) scanThreads(process string) error { return s.scanSymlinks(process+"/task", "ns/net") }

func (s *search) scanFiles(process string) error { return s.scanSymlinks(process+"/fd", "") }

// scanSymlinks reads the namespaces behind the symbolic links in a directory.
func (s *search) scanSymlinks(dir, link string) error {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		path := filepath.Join(dir, e.Name(), link)
		name, err := os.Readlink(path)
		if err == nil {
			err = s.add(name, path)
		}
		if err != nil && !isGone(err) {
			return err
		}
	}
	return err
}

// scanMounts reads the mounts that a process sees, once for each mount namespace.
func (s *search) scanMounts(process string) error {
	view, err := os.Readlink(process + "/ns/mnt")
	if err != nil || s.mounts[view] {
		return err
	}

	table, err := os.ReadFile(process + "/mountinfo")
	if errors.Is(err, unix.EINVAL) { // the process is exiting
		return nil
	}
	if err != nil {
		return err
	}

	// A table that cannot be parsed may hide a namespace, so the search must fail.
	mounts, err := mountinfo.GetMountsFromReader(bytes.NewReader(table), nil)
	if err != nil {
		return fmt.Errorf("read %s/mountinfo: %w", process, err)
	}
	for _, m := range mounts {
		if err := s.add(m.Root, process+"/root"+m.Mountpoint); err != nil && !isGone(err) {
			return err
		}
	}
	s.mounts[view] = true
	return nil
}

// add reads the network namespace of that name, once. It skips a path that now leads elsewhere or
// is covered by another mount, because another path may lead to the namespace.
func (s *search) add(name, path string) error {
	if !strings.HasPrefix(name, "net:[") || s.namespaces[name] {
		return nil
	}

	file, err := os.OpenFile(path, unix.O_PATH, 0) // holds on to the file even if the path changes
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }()

	info, err := file.Stat()
	if err != nil {
		return err
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); !ok || name != fmt.Sprintf("net:[%d]", stat.Ino) {
		return nil
	}

	links, err := s.read(fmt.Sprint("/proc/self/fd/", file.Fd()))
	if errors.Is(err, fs.ErrPermission) {
		s.forbidden = path
	}
	if err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}

	s.namespaces[name] = true
	for _, l := range links {
		for _, addr := range l.addresses {
			s.note(addr.Addr(), path)
		}
	}
	return nil
}

// isGone reports whether the error means that a process, or one of its files, no longer exists.
func isGone(err error) bool { return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ESRCH) }

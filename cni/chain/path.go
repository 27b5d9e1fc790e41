package chain

import (
	"errors"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// pathForDel decides whether the cached path of r goes to the plugins, in GC and in a DEL without a path. It returns
// the path, or "" if that could make DEL fail forever or remove another container's interface. Omitting the path is
// safe, because DEL must work without it. cached is the whole cache.
//
// docs/reference/runtime-rules.md has these rules as a table, and TestModel checks them as a whole.
func pathForDel(r *record, cached []entry) string {
	switch {
	case r == nil || r.NetNS == "":
		return ""
	case r.NetNS == os.DevNull: // containers without a namespace share it on purpose
		return r.NetNS
	case strings.HasPrefix(r.NetNS, "/proc/"): // PIDs are reused
		return ""
	}

	ours := r.hostRefs()
	at := inspectPath(r.NetNS, r.IfName)
	same, known := r.Identity.compare(at.identity)

	contests := func(e entry) bool {
		switch other := e.record; {
		case other == nil || other.ContainerID == r.ContainerID:
			return false
		case other.NetNS == r.NetNS && !same:
			return true
		case other.IfName != r.IfName || !at.mayHold(other):
			return false
		default: // a cookie identifies the namespace, not the owner of the interface
			evidentlyOurs := ours.hasMAC(at.link) && at.linkIsForeignTo(other.hostRefs())
			return !evidentlyOurs
		}
	}

	var pass bool
	switch {
	case slices.ContainsFunc(cached, contests):
		pass = false
	case at.unusable:
		pass = false
	case known:
		pass = same
	case slices.ContainsFunc(at.links, ours.hasMAC):
		pass = true
	case at.isOurOwn: // the name is enough: the host's interface has no IP if it is a port of a bridge or a bond
		pass = !at.hasLink()
	default: // even if the path leads nowhere, because some plugins reset their device only if they get one
		pass = !at.linkIsForeignTo(ours)
	}

	if !pass {
		return ""
	}
	return r.NetNS
}

// pathTarget is what a cached path leads to now. A field is zero if it does not apply or cannot be read.
type pathTarget struct {
	unusable bool // neither a network namespace nor a device, so plugins would fail every DEL

	namespace fs.FileInfo
	identity  *identity
	isOurOwn  bool // the namespace of the calling thread
	links     []net.Interface
	link      net.Interface // the one that DEL would remove
	addrs     []net.Addr    // of link
}

// inspectPath looks at a path, and at the interface ifName in the namespace there.
func inspectPath(path, ifName string) pathTarget {
	file, err := os.Stat(path)
	if err != nil || file.Mode()&fs.ModeDevice != 0 {
		return pathTarget{}
	}

	ns, err := netns.Open(path)
	if err != nil {
		return pathTarget{unusable: errors.Is(err, netns.ErrNotNetNS)}
	}
	defer ns.Close() //nolint:errcheck // opened for reading

	at := pathTarget{namespace: file, identity: identityOf(ns), isOurOwn: isOwnNamespace(ns)}
	_ = ns.Call(func() (err error) { // what we cannot read is no evidence
		at.links, err = net.Interfaces()
		if i := slices.IndexFunc(at.links, func(link net.Interface) bool { return link.Name == ifName }); i >= 0 {
			at.link = at.links[i]
			at.addrs, err = at.link.Addrs()
		}
		return err
	})
	return at
}

// isOwnNamespace reports whether the calling thread is in ns.
func isOwnNamespace(ns *netns.NS) bool {
	own, err := netns.Current()
	if err != nil {
		return false
	}
	defer own.Close() //nolint:errcheck // opened for reading

	return own.Equal(ns)
}

func (at pathTarget) hasLink() bool { return at.link.Name != "" }

// mayHold reports whether the target may be the namespace of a record, which may know it by another path.
func (at pathTarget) mayHold(r *record) bool {
	if at.namespace == nil {
		return false
	}
	if r.Identity != nil && at.identity != nil {
		same, known := r.Identity.compare(at.identity)
		return same || !known
	}

	theirs, err := os.Stat(r.hostRefs().netns)
	return err == nil && os.SameFile(theirs, at.namespace)
}

// linkIsForeignTo reports whether the interface has another MAC address and other IPs than an attachment. Either
// difference alone proves nothing, because a container may change its addresses.
func (at pathTarget) linkIsForeignTo(f hostRefs) bool {
	if f.mac == "" || f.hasMAC(at.link) || len(f.ips) == 0 {
		return false
	}

	hasOtherIP := false
	for _, addr := range at.addrs {
		prefix, err := netip.ParsePrefix(addr.String())
		if err != nil || slices.ContainsFunc(f.ips, func(ip cni.IP) bool { return ip.Address.Addr() == prefix.Addr() }) {
			return false
		}

		ofTheKernel := prefix.Addr().Is6() && prefix.Addr().IsLinkLocalUnicast()
		hasOtherIP = hasOtherIP || !ofTheKernel
	}
	return hasOtherIP
}

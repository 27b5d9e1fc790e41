package chain

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/wait"
)

// identity distinguishes a network namespace from later ones, which may get its path and its inode number.
type identity struct {
	Boot   string `json:"boot"` // the kernel's boot_id
	Inode  uint64 `json:"inode"`
	Cookie uint64 `json:"cookie,omitempty"` // unique within a boot; 0 before Linux 5.14, or if setns is denied
}

// compare reports whether two identities are of the same namespace, and whether they suffice to tell.
func (id *identity) compare(other *identity) (same, known bool) {
	switch {
	case id == nil || other == nil:
		return false, false
	case id.Boot != other.Boot || id.Inode != other.Inode:
		return false, true
	case id.Cookie == 0 || other.Cookie == 0: // the kernel reuses inode numbers
		return false, false
	default:
		return id.Cookie == other.Cookie, true
	}
}

// hostRefs holds what we need to recognize a cached attachment on the host.
type hostRefs struct {
	netns    string
	identity *identity // nil: the writer of the record did not store it
	ifName   string
	index    int // of the interface in the namespace; 0: unknown
	mac      string
	ips      []cni.IP
	hostEnd  string // the host interface that may be its veth or netkit peer
}

// hostRefs extracts what identifies the attachment on the host. It assumes that a result lists the host end of a
// pair directly before the container's interface.
func (r *record) hostRefs() hostRefs {
	f := hostRefs{netns: r.NetNS, identity: r.Identity, ifName: r.IfName, index: r.IfIndex}
	result, err := r.parsed()
	if err != nil { // the ADD is incomplete
		return f
	}

	f.ips = result.IPs
	for i, link := range result.Interfaces {
		if link.Sandbox == "" || link.Name != r.IfName {
			continue
		}
		f.netns = cmp.Or(f.netns, link.Sandbox) // containerd 1.6 stores the path only here
		f.mac = link.MAC
		if i > 0 && result.Interfaces[i-1].Sandbox == "" {
			f.hostEnd = result.Interfaces[i-1].Name
		}
	}
	return f
}

// namespacePath returns the path of hostRefs. It parses the result only if that alone has the path.
func (r *record) namespacePath() string {
	if r.NetNS != "" {
		return r.NetNS
	}
	return r.hostRefs().netns
}

// hasMAC reports whether link has the MAC address of the attachment.
func (f hostRefs) hasMAC(link net.Interface) bool {
	return f.mac != "" && strings.EqualFold(f.mac, link.HardwareAddr.String())
}

// vethRemovalTimeout is how long we wait for the kernel to delete the veth pair of a destroyed namespace.
const vethRemovalTimeout = 2 * time.Second

// ended reports whether a cached attachment's namespace is gone, and next, the new ADD's netns path, leads to a
// different one. When in doubt, it returns false.
func (f hostRefs) ended(ctx context.Context, next string) bool {
	if f.netns == "" || !f.namespaceEnded(next) {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, vethRemovalTimeout)
	defer cancel()

	// While the host end exists, its peer may live in a namespace that has no path and no visible process.
	for f.hostEnd != "" && paired(f.hostEnd) {
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return false
		}
	}
	return true
}

// deleteIfEnded deletes a cached attachment whose namespace is gone, to free its addresses and ports.
// For any other attachment it returns ErrAttached.
func (x run) deleteIfEnded(ctx context.Context, cached *record) error {
	k := cached.key()
	otherNetwork := k != x.call.key
	if !cached.hostRefs().ended(ctx, x.call.netns) {
		if otherNetwork {
			return attachedElsewhere(k)
		}
		return fmt.Errorf("%s: %w; DEL it first", k, ErrAttached)
	}

	if otherNetwork {
		l, err := Parse(cached.Config)
		if err != nil {
			return fmt.Errorf("%s: %w, and its cached configuration is unusable: %w; DEL it first", k, ErrAttached, err)
		}
		x.list = l
	}

	x.call = call{key: k}.fillFromCache(cached)
	x.BestEffortDel = true
	x.Log.Warn("deleting an attachment whose network namespace is gone", "attachment", x.call, "netns", x.call.netns)
	x.call.netns = "" // the path may lead to another namespace

	del := x.delBeforeAdd
	if otherNetwork {
		del = x.delOtherNetwork
	}
	if err := del(ctx, cached); err != nil {
		return fmt.Errorf("delete %s, whose network namespace is gone: %w", k, err)
	}
	return nil
}

package chain

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/wait"
)

// identity distinguishes a network namespace from later ones, which may get its path and its inode number.
type identity struct {
	Boot   string `json:"boot"` // ID of the run of the kernel
	Inode  uint64 `json:"inode"`
	Cookie uint64 `json:"cookie,omitempty"` // unique within a boot; 0 before Linux 5.14, and without the right to enter
}

// hostRefs has the signs by which an attachment is found on the host.
type hostRefs struct {
	netns    string
	identity *identity // nil: the writer of the record did not store it
	ifName   string
	mac      string
	ips      []cni.IP
	hostEnd  string // name of the host's interface that may be the other end of a pair
}

func (r *record) hostRefs() hostRefs {
	f := hostRefs{netns: r.NetNS, identity: r.Identity, ifName: r.IfName}
	result, err := r.parsed()
	if err != nil { // the ADD is incomplete
		return f
	}
	f.ips = result.IPs
	for i, link := range result.Interfaces {
		if link.Sandbox == "" || link.Name != r.IfName {
			continue
		}
		f.netns, f.mac = cmp.Or(f.netns, link.Sandbox), link.MAC // containerd 1.6 stores the path only here
		if i > 0 && result.Interfaces[i-1].Sandbox == "" {
			f.hostEnd = result.Interfaces[i-1].Name
		}
	}
	return f
}

// vethRemovalTimeout is the time for which the kernel may keep the pair of a namespace that has ended.
const vethRemovalTimeout = 2 * time.Second

// ended reports whether the namespace of a cached attachment is gone, and the namespace at the path next is another
// one. It returns false on any doubt.
func (f hostRefs) ended(ctx context.Context, next string) bool {
	if f.netns == "" || !f.namespaceEnded(next) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, vethRemovalTimeout)
	defer cancel()
	// a namespace without a path or a visible process may still have the other end
	for f.hostEnd != "" && paired(f.hostEnd) {
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return false
		}
	}
	return true
}

// replace deletes a cached attachment whose namespace has ended, so that its addresses and ports are free.
// It refuses any other.
func (x run) replace(ctx context.Context, cached *record) error {
	k := cached.key()
	if !cached.hostRefs().ended(ctx, x.call.netns) {
		if k != x.call.key {
			return attachedElsewhere(k)
		}
		return fmt.Errorf("%s: %w; DEL it first", k, ErrAttached)
	}
	if k != x.call.key {
		l, err := Parse(cached.Config)
		if err != nil {
			return fmt.Errorf("%s: %w, and its cached configuration is unusable: %w; DEL it first", k, ErrAttached, err)
		}
		x.list = l
	}
	x.call, x.BestEffortDel = call{key: k}.fillFromCache(cached), true
	x.Log.Warn("deleting an attachment whose network namespace has ended", "attachment", x.call, "netns", x.call.netns)
	x.call.netns = "" // the path may lead to another namespace
	if err := x.del(ctx, cached); err != nil {
		return fmt.Errorf("delete %s, whose network namespace has ended: %w", k, err)
	}
	return nil
}

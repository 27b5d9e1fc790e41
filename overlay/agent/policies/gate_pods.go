package policies

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// A localPod is a pod behind a link of this node.
type localPod struct {
	policy.Attachment // only Addresses is set if no plugin has recorded the pod

	Index    int // of the link
	Bridged  bool
	Standing *policy.Standing // nil: the enforcer has no rules yet
}

func (p *localPod) link(name string) guard.Link {
	return guard.Link{Name: name, Bridged: p.Bridged, Addresses: p.Addresses}
}

// describe returns "namespace/name", or the link's name if the pod's record has no name.
func (p *localPod) describe(link string) string {
	if p.Name == "" {
		return link
	}
	return p.Namespace + "/" + p.Name
}

// localPods tracks this node's pods, and saves them in a file for the next agent.
type localPods struct {
	config  agent.Config
	view    atomic.Pointer[nl.View] // the agent's netlink view, which the context of a plugin request may lack
	records records
	byLink  map[string]*localPod
	stored  []byte // the content of the file
}

// localPodsFile is the format in which [localPods] are saved.
type localPodsFile struct {
	Version int
	Pods    map[string]*localPod // by link name
}

func localPodsPath(c agent.Config) string {
	return filepath.Join(conflist.RemoteDir(c.DataDir, c.Network), "policy-pods.json")
}

// load reads the saved pods. It ignores a damaged file; all recorded pods in namespaces with policies then count as
// isolated.
func (l *localPods) load() {
	var f localPodsFile
	content, _ := os.ReadFile(localPodsPath(l.config))
	if json.Unmarshal(content, &f) == nil && f.Version == 1 {
		maps.DeleteFunc(f.Pods, func(_ string, pod *localPod) bool { return pod == nil })
		l.byLink, l.stored = f.Pods, content
	}
}

// save writes the pods to the file if they have changed. It needs no fsync, because pods do not survive a reboot.
func (l *localPods) save() error {
	content, err := json.Marshal(localPodsFile{Version: 1, Pods: l.byLink})
	nothingToStore := l.stored == nil && len(l.byLink) == 0
	if err != nil || bytes.Equal(content, l.stored) || nothingToStore {
		return err
	}

	path := localPodsPath(l.config)
	err = os.WriteFile(path+".tmp", content, 0o600)
	if err == nil {
		err = os.Rename(path+".tmp", path)
	}
	if err != nil {
		_ = os.Remove(path) // it is outdated
		l.stored = nil
		return fmt.Errorf("store the isolated pods: %w", err)
	}

	l.stored = content
	return nil
}

// refresh finds the current pods. A record counts only while its link exists, because the DEL may never come.
// On error, the known pods are kept.
func (l *localPods) refresh(ctx context.Context, newLink string) error {
	recorded := l.records.byLink() // first, so that the links are at least as new
	links, err := l.links(ctx, newLink)
	if err != nil {
		return err
	}

	found := map[string]*localPod{}
	leases := sync.OnceValue(func() map[cni.Attachment][]netip.Addr { return l.leases(ctx) })
	for _, link := range links {
		pod := l.byLink[link.Name]
		if pod == nil || pod.Index != link.Index {
			pod = &localPod{Index: link.Index}
		}
		pod.Bridged = link.Master != 0

		if r, ok := recorded[link.Name]; ok {
			pod.Attachment = attachmentOf(r)
		} else if owner, ok := host.Owner(l.config.Network, link); ok && link.Paired() &&
			link.Carrier && len(pod.Addresses) == 0 {
			// Prefer the IPAM leases, because a pod with CAP_NET_ADMIN may have given itself more IPs.
			pod.Addresses = leases()[cni.Attachment{ContainerID: owner.ContainerID, IfName: owner.IfName}]
			if len(pod.Addresses) == 0 {
				pod.Addresses = host.PodAddresses(link.Name)
			}
		}

		if pod.ID != "" || len(pod.Addresses) > 0 {
			found[link.Name] = pod
		}
	}

	l.byLink = found
	return nil
}

// links returns a snapshot of the node's links. It reads newLink fresh from the kernel, because that pod is about to
// send, and the kernel does not announce every change to a link that is down.
func (l *localPods) links(ctx context.Context, newLink string) ([]netif.Link, error) {
	links, err := host.Snapshot(nl.WithView(ctx, l.view.Load()))
	if err != nil || newLink == "" {
		return links, err
	}

	links = slices.DeleteFunc(links, func(link netif.Link) bool { return link.Name == newLink })
	link, err := host.Link(newLink)
	if errors.Is(err, netif.ErrNotFound) {
		return links, nil
	}
	return append(links, link), err
}

// leases returns the network's IPAM leases, as far as they can be read.
func (l *localPods) leases(ctx context.Context) map[cni.Attachment][]netip.Addr {
	c, err := conflist.Read(filepath.Join(l.config.Conflist.Dir, l.config.Conflist.Name))
	if err != nil || c.Name != l.config.Network {
		return nil
	}
	return gc.Leases(ctx, c.List)
}

// updateStandings records each pod's isolation, and reports whether any has changed. A pod is isolated if any of its
// IPs is, and audited only if all are.
func (l *localPods) updateStandings(e *policy.Enforcer) (changed bool) {
	for _, pod := range l.byLink {
		var whole policy.Standing
		known := false
		for i, a := range pod.Addresses {
			var s policy.Standing
			s, known = e.Standing(a)
			whole = policy.Standing{
				Namespace: cmp.Or(whole.Namespace, s.Namespace), Ingress: whole.Ingress || s.Ingress,
				Egress: whole.Egress || s.Egress, Audited: s.Audited && (i == 0 || whole.Audited),
			}
		}

		if known && (pod.Standing == nil || *pod.Standing != whole) {
			pod.Standing, changed = &whole, true
		}
	}
	return changed
}

// records caches the plugins' attachment records. Listing their files is much cheaper than decoding them.
type records struct {
	dir   string
	files []os.FileInfo                // as listed just before the last read
	last  map[string]server.Attachment // by link; nil before the first read, and after a failed one
}

// byLink returns the current records by link name. A damaged record counts as missing.
func (r *records) byLink() map[string]server.Attachment {
	if !r.changed() {
		return r.last
	}

	files, listErr := r.list()
	all, readErr := (&server.Notices{Dir: r.dir}).Attachments()
	found := make(map[string]server.Attachment, len(all))
	for _, a := range all {
		found[a.Link] = a
	}

	r.files, r.last = files, found
	if listErr != nil || readErr != nil {
		r.last = nil
	}
	return found
}

// changed reports whether the records may differ from the last result of byLink.
func (r *records) changed() bool {
	if r.last == nil {
		return true
	}

	files, err := r.list()
	return err != nil || !slices.EqualFunc(files, r.files, func(a, b os.FileInfo) bool {
		return a.Name() == b.Name() && os.SameFile(a, b) && a.Size() == b.Size() && a.ModTime().Equal(b.ModTime())
	})
}

func (r *records) list() ([]os.FileInfo, error) {
	entries, err := os.ReadDir(r.dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	files := make([]os.FileInfo, len(entries))
	for i, entry := range entries {
		if files[i], err = entry.Info(); err != nil {
			return nil, err
		}
	}
	return files, nil
}

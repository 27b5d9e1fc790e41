package policies

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"sync"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/disk"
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
	records records
	byLink  map[string]*localPod
	running map[string]int // by name, the indexes of the links that had a carrier at the last refresh
	saved   []byte         // the content at the last successful save; nil: the file is in an unknown state
}

// localPodsFile is the format in which [localPods] are saved.
type localPodsFile struct {
	Version int
	Pods    map[string]*localPod // by link name
}

func localPodsPath(c agent.Config) string {
	return conflist.PolicyPods(c.DataDir, c.Network)
}

// stagedSuffix ends the name of that file while it is written. The name is fixed, so that crashes cannot pile up files.
const stagedSuffix = ".tmp"

// load reads the saved pods. It ignores a damaged file; all recorded pods in namespaces with policies then count as
// isolated.
func (l *localPods) load() {
	l.byLink = map[string]*localPod{}

	var f localPodsFile
	content, _ := os.ReadFile(localPodsPath(l.config))
	if json.Unmarshal(content, &f) == nil && f.Version == 1 {
		maps.DeleteFunc(f.Pods, func(_ string, pod *localPod) bool { return pod == nil })
		maps.Copy(l.byLink, f.Pods)
	}
}

// save writes the pods to the file unless it has them. It needs no fsync, because pods do not survive a reboot.
func (l *localPods) save() error {
	content, err := json.Marshal(localPodsFile{Version: 1, Pods: l.byLink})
	if err != nil {
		return err
	}
	if l.isSaved(content) {
		l.saved = content
		return nil
	}

	path := localPodsPath(l.config)
	l.saved = nil
	err = os.WriteFile(path+stagedSuffix, content, 0o600)
	if err == nil {
		err = os.Rename(path+stagedSuffix, path)
	}
	if err != nil {
		_ = os.Remove(path + stagedSuffix)
		_ = os.Remove(path) // it is outdated
		return fmt.Errorf("store the isolated pods: %w", disk.HideTemporary(path, err))
	}

	l.saved = content
	return nil
}

// isSaved reports whether the file has this content. It reads the file only at first and after a failed write, which
// may have removed it or left it outdated.
func (l *localPods) isSaved(content []byte) bool {
	if l.saved != nil {
		return bytes.Equal(content, l.saved)
	}

	stored, err := os.ReadFile(localPodsPath(l.config))
	nothingToStore := errors.Is(err, fs.ErrNotExist) && len(l.byLink) == 0
	return nothingToStore || bytes.Equal(content, stored)
}

// refresh finds the current pods. A record counts only while its link exists, because the DEL may never come.
// On error, the known pods are kept.
func (l *localPods) refresh(ctx context.Context) error {
	links, err := host.Snapshot(ctx)
	if err == nil && l.updateRecords(links) {
		links, err = host.Snapshot(ctx) // the links must be at least as new as the records
	}
	if err != nil {
		return err
	}

	found := make(map[string]*localPod, len(l.byLink))
	leases := sync.OnceValue(func() map[cni.Attachment][]netip.Addr { return l.leases(ctx) })
	for _, link := range links {
		pod := l.byLink[link.Name]
		if pod == nil || pod.Index != link.Index {
			pod = &localPod{Index: link.Index}
		}
		pod.Bridged = link.Master != 0

		if r, ok := l.records.byLink[link.Name]; ok {
			pod.Attachment = r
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

// updateRecords reports whether it has read a record. It skips those of the pods that were already running at the last
// call, because only an ADD changes a record.
func (l *localPods) updateRecords(links []netif.Link) bool {
	before := l.running
	l.running = make(map[string]int, len(links))
	for _, link := range links {
		if link.Carrier {
			l.running[link.Name] = link.Index
		}
	}
	return l.records.update(func(link string) bool { return before[link] != 0 && before[link] == l.running[link] })
}

// add is refresh for one starting pod. It returns nil for a pod without a link on this node. It asks the kernel instead
// of the snapshot, because the kernel does not announce every change to a link that is down.
func (l *localPods) add(record server.Attachment) (*localPod, error) {
	link, err := host.Link(record.Link)
	if record.Link == "" || errors.Is(err, netif.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	delete(l.running, link.Name)
	l.byLink[link.Name] = &localPod{Attachment: attachmentOf(record), Index: link.Index, Bridged: link.Master != 0}
	return l.byLink[link.Name], nil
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

// records caches the plugins' attachment records. A damaged one counts as missing.
type records struct {
	dir    string
	files  map[string]*recordFile // by name
	byLink map[string]policy.Attachment
}

type recordFile struct {
	policy.Attachment
	link string
	info os.FileInfo // from just before the read
}

// update reads the new and changed files, and reports whether there were any. It does not check the record of a settled
// link, unless its IPs are still to come, as with DHCP.
func (r *records) update(settled func(link string) bool) (changed bool) {
	entries, _ := os.ReadDir(r.dir) // the first record creates it
	known := r.files
	r.files = make(map[string]*recordFile, len(entries))
	r.byLink = make(map[string]policy.Attachment, len(entries))

	for _, entry := range entries {
		name := entry.Name()
		f := known[name]
		if f == nil || len(f.Addresses) == 0 || !settled(f.link) {
			f = readRecord(filepath.Join(r.dir, name), f)
		}
		if f != nil {
			changed = changed || f != known[name]
			r.files[name] = f
			r.byLink[f.link] = f.Attachment
		}
	}
	return changed
}

// readRecord returns nil if the file is not a valid record, and last if it has not changed.
func readRecord(path string, last *recordFile) *recordFile {
	info, err := os.Stat(path)
	if err != nil || filepath.Ext(path) != ".json" {
		return nil
	}
	if last != nil && os.SameFile(info, last.info) && info.Size() == last.info.Size() &&
		info.ModTime().Equal(last.info.ModTime()) {
		return last
	}

	var a server.Attachment
	content, _ := os.ReadFile(path)
	if json.Unmarshal(content, &a) != nil || a.ContainerID == "" {
		return nil
	}
	return &recordFile{Attachment: attachmentOf(a), link: a.Link, info: info}
}

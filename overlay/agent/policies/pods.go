package policies

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"sync"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// A localPod is a pod behind a link of this node.
type localPod struct {
	policy.Attachment // without a record it has only the addresses

	Index    int // of the link
	Bridged  bool
	Standing *policy.Standing // nil: the enforcer has not judged it yet
}

func (p *localPod) link(name string) guard.Link {
	return guard.Link{Name: name, Bridged: p.Bridged, Addresses: p.Addresses}
}

// localPods has the pods of this node, and keeps them in a file for the next agent.
type localPods struct {
	config agent.Config
	byLink map[string]*localPod
	stored []byte // the content of the file
}

type localPodsFile struct {
	Version int
	Pods    map[string]*localPod
}

func localPodsPath(c agent.Config) string {
	return filepath.Join(conflist.RemoteDir(c.DataDir, c.Network), "policy-pods.json")
}

// load ignores a damaged file: then all recorded pods of a namespace with policies count as isolated.
func (l *localPods) load() {
	var f localPodsFile
	content, _ := os.ReadFile(localPodsPath(l.config))
	if json.Unmarshal(content, &f) == nil && f.Version == 1 {
		maps.DeleteFunc(f.Pods, func(_ string, pod *localPod) bool { return pod == nil })
		l.byLink, l.stored = f.Pods, content
	}
}

// save does not sync the file, because the pods end with the kernel.
func (l *localPods) save() error {
	content, err := json.Marshal(localPodsFile{1, l.byLink})
	if err != nil || bytes.Equal(content, l.stored) || l.stored == nil && len(l.byLink) == 0 {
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

// look finds the present pods. A record counts while its link exists, because a DEL may be missing.
// After an error the pods stay.
func (l *localPods) look(ctx context.Context) error {
	// a pod with a damaged record counts as one without
	records, _ := (&server.Notices{Dir: conflist.RecordsDir(l.config.DataDir, l.config.Network)}).Attachments()
	links, err := host.Links()
	if err != nil {
		return err
	}
	recorded := map[string]server.Attachment{}
	for _, r := range records {
		recorded[r.Link] = r
	}
	found, leases := map[string]*localPod{},
		sync.OnceValue(func() map[cni.Attachment][]netip.Addr { return l.leases(ctx) })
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
			pod.Addresses = addressesBehind(link, leases()[cni.Attachment{ContainerID: owner.ContainerID, IfName: owner.IfName}])
		}
		if pod.ID != "" || len(pod.Addresses) > 0 {
			found[link.Name] = pod
		}
	}
	l.byLink = found
	return nil
}

// leases returns the leases that can be read.
func (l *localPods) leases(ctx context.Context) map[cni.Attachment][]netip.Addr {
	c, err := conflist.Read(filepath.Join(l.config.Conflist.Dir, l.config.Conflist.Name))
	if err != nil || c.Name != l.config.Network {
		return nil
	}
	return gc.Leases(ctx, c.List)
}

// addressesBehind prefers the leases, because a pod with CAP_NET_ADMIN may have given itself further addresses.
func addressesBehind(link netif.Link, leases []netip.Addr) []netip.Addr {
	if len(leases) > 0 {
		return leases
	}
	ns, err := netif.Current()
	if err != nil {
		return nil
	}
	defer ns.Close()
	addrs, _ := ns.PeerAddresses(link.Name) // the next look tries again
	return addrs
}

// judge notes the standing of each pod, and reports whether any has changed.
func (l *localPods) judge(e *policy.Enforcer) (changed bool) {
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

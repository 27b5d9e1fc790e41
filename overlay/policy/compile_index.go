package policy

import (
	"cmp"
	"net/netip"
	"reflect"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
)

// An index stores the objects of a cluster, and records which parts of the rules their changes affect.
type index struct {
	node       string
	pods       namespaced[Pod]
	policies   namespaced[Policy]
	namespaces map[string]Labels
	podsAt     map[netip.Addr][]*Pod // the pods that list an address, in the order of precedence
	attached   map[netip.Addr]*Attachment
	last       map[string]*Pod     // by attachment ID: the pod as it was before its last update or deletion
	local      map[netip.Addr]bool // the IPs of this node's pods

	rules *Rules       // the result of the last compile
	dirty []netip.Addr // addresses whose membership in peer sets may have changed since then
	stale bool         // the chains may have changed since then

	cidrIndex
	clusterIndex
	budget
	selections    selections
	classes       []*class            // of the local pods
	invalid       map[[2]string]error // by namespace and name of the policy
	problemsStale bool                // the invalid or refused policies may have changed
	touched       map[netip.Addr]bool // the changed local addresses; true if another pod has reused one
}

func newIndex(node string) *index {
	return &index{
		node: node, pods: namespaced[Pod]{}, policies: namespaced[Policy]{}, namespaces: map[string]Labels{},
		podsAt: map[netip.Addr][]*Pod{}, attached: map[netip.Addr]*Attachment{}, local: map[netip.Addr]bool{},
		last: map[string]*Pod{}, rules: &Rules{}, invalid: map[[2]string]error{}, clusterIndex: newClusterIndex(),
		touched: map[netip.Addr]bool{}, cidrIndex: newCIDRIndex(),
	}
}

// namespaced has objects by namespace and name.
type namespaced[T any] map[string]map[string]*T

func (n namespaced[T]) set(namespace, name string, object *T) {
	if n[namespace] == nil {
		n[namespace] = map[string]*T{}
	}
	n[namespace][name] = object
}

func (n namespaced[T]) delete(namespace, name string) {
	delete(n[namespace], name)
	if len(n[namespace]) == 0 {
		delete(n, namespace)
	}
}

// owner returns the pod that owns an IP. For an attached pod that the source has not delivered, it returns
// only the namespace.
func (x *index) owner(a netip.Addr) (namespace string, pod *Pod) {
	if attachment := x.attached[a]; attachment != nil {
		return attachment.Namespace, x.podOf(attachment)
	}
	if pods := x.podsAt[a]; len(pods) > 0 {
		return pods[0].Namespace, pods[0]
	}
	return "", nil
}

// podOf returns the pod of an attachment, or nil. If the Pod object is gone or has another UID, it returns the last
// known version, because a pod can outlive its object, for example after a force delete.
func (x *index) podOf(a *Attachment) *Pod {
	pod := x.pods[a.Namespace][a.Name]
	replaced := pod != nil && pod.UID != "" && a.UID != "" && pod.UID != a.UID
	if pod == nil || replaced {
		return x.last[a.ID]
	}
	return pod
}

// precedence orders the pods that list the same IP so that its owner comes first; see [Pod].
func precedence(a, b *Pod) int {
	switch {
	case a.Terminating == b.Terminating:
		return cmp.Or(b.Since.Compare(a.Since), cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name))
	case a.Terminating:
		return 1
	}
	return -1
}

// markDirty records that the peer sets may have changed at some addresses.
func (x *index) markDirty(addresses ...netip.Addr) {
	if len(x.dirty) <= fewAddresses { // beyond that, all sets are refilled anyway
		x.dirty = append(x.dirty, addresses...)
	}
}

// touch records that the owner of an IP was updated, replaced or removed.
func (x *index) touch(a netip.Addr) {
	x.markDirty(a)

	_, pod := x.owner(a)
	onThisNode := pod != nil && pod.Node == x.node
	if x.attached[a] != nil || onThisNode {
		x.local[a] = true
		x.stale = true
		x.markTouched(a, false) // only attach marks an IP as reused
	} else if x.local[a] {
		delete(x.local, a)
		x.stale = true
	}
}

// markTouched adds a local IP to x.touched. Once marked as reused, it stays so.
func (x *index) markTouched(a netip.Addr, reused bool) {
	x.touched[a] = x.touched[a] || reused
}

func (x *index) touchPod(p *Pod) {
	for _, a := range p.Addresses {
		x.touch(a)
	}

	for a, attachment := range x.attached {
		if attachment.Name == p.Name && attachment.Namespace == p.Namespace {
			x.touch(a)
		}
	}
}

// normalize returns the valid addresses as they appear in packets: unmapped and without a zone.
func normalize(addresses []netip.Addr) (valid []netip.Addr) {
	for _, a := range addresses {
		if a.IsValid() {
			valid = append(valid, a.Unmap().WithZone(""))
		}
	}
	return valid
}

func (x *index) setPod(p Pod) {
	p.Addresses, p.sortedPorts = normalize(p.Addresses), sortPorts(p.Ports)
	old := x.pods[p.Namespace][p.Name]
	if reflect.DeepEqual(old, &p) {
		return
	}

	if old != nil && x.onlyAttachedIPsDiffer(*old, p) {
		x.unlistPod(old)
		x.listPod(&p)
		return
	}

	x.deletePod(p)
	x.listPod(&p)
	x.touchPod(&p)
}

// onlyAttachedIPsDiffer reports whether two versions of a pod differ only in their claims to attached IPs, as when the
// kubelet reports them. Attachments override such claims, so the rules stay the same.
func (x *index) onlyAttachedIPsDiffer(old, p Pod) bool {
	unattached := func(a netip.Addr) bool { return x.attached[a] == nil }
	if slices.ContainsFunc(old.Addresses, unattached) || slices.ContainsFunc(p.Addresses, unattached) {
		return false
	}

	old.Addresses = p.Addresses
	old.Since = p.Since
	old.Terminating = p.Terminating
	return reflect.DeepEqual(old, p)
}

func (x *index) listPod(p *Pod) {
	x.pods.set(p.Namespace, p.Name, p)
	x.countPod(p, +1)
	for _, a := range p.Addresses {
		i, _ := slices.BinarySearchFunc(x.podsAt[a], p, precedence)
		x.podsAt[a] = slices.Insert(x.podsAt[a], i, p)
	}
}

func (x *index) unlistPod(p *Pod) {
	x.pods.delete(p.Namespace, p.Name)
	x.countPod(p, -1)
	unlist(x.podsAt, p, p.Addresses)
}

func (x *index) deletePod(p Pod) {
	old := x.pods[p.Namespace][p.Name]
	if old == nil {
		return
	}

	// An attached pod may keep running without its object; see podOf.
	for _, a := range x.attached {
		if a.Name == p.Name && x.podOf(a) == old {
			x.last[a.ID] = old
		}
	}

	x.unlistPod(old)
	x.touchPod(old)
}

// unlist removes an object from the lists at the given keys, and deletes the lists that become empty.
func unlist[K comparable, T any](at map[K][]*T, object *T, keys []K) {
	for _, a := range keys {
		at[a] = slices.DeleteFunc(at[a], func(other *T) bool { return other == object })
		if len(at[a]) == 0 {
			delete(at, a)
		}
	}
}

func (x *index) replacePods(all []Pod) {
	listed := make(map[[2]string]bool, len(all))
	for _, p := range all {
		listed[[2]string{p.Namespace, p.Name}] = true
		x.setPod(p)
	}

	for namespace, pods := range x.pods {
		for name, p := range pods {
			if !listed[[2]string{namespace, name}] {
				x.deletePod(*p)
			}
		}
	}
}

func (x *index) setNamespace(n Namespace) {
	if old, known := x.namespaces[n.Name]; !known || old != n.Labels {
		x.deleteNamespace(n)
		x.recount(n.Name, func() { x.namespaces[n.Name] = n.Labels })
	}
}

func (x *index) deleteNamespace(n Namespace) {
	x.recount(n.Name, func() { delete(x.namespaces, n.Name) })

	for a, attachment := range x.attached {
		if attachment.Namespace == n.Name {
			x.touch(a)
		}
	}
	for _, p := range x.pods[n.Name] {
		for _, a := range p.Addresses {
			x.touch(a)
		}
	}
}

func (x *index) replaceNamespaces(all []Namespace) {
	for name := range x.namespaces {
		x.deleteNamespace(Namespace{Name: name})
	}
	for _, n := range all {
		x.setNamespace(n)
	}
}

func (x *index) setPolicy(p Policy) {
	x.deletePolicy(p)
	x.policies.set(p.Namespace, p.Name, &p)
	if err := p.Validate(); err != nil {
		x.invalid[[2]string{p.Namespace, p.Name}] = newProblem(codes.InvalidPolicy, p.Namespace+"/"+p.Name, err, "")
		x.problemsStale = true
	}
}

func (x *index) deletePolicy(p Policy) {
	x.policies.delete(p.Namespace, p.Name)
	if key := [2]string{p.Namespace, p.Name}; x.invalid[key] != nil {
		delete(x.invalid, key)
		x.problemsStale = true
	}

	// The chains are affected only if the namespace has a local pod.
	for a := range x.local {
		if namespace, _ := x.owner(a); x.stale || namespace == p.Namespace {
			x.stale = true
			return
		}
	}
}

func (x *index) replacePolicies(all []Policy) {
	x.policies, x.stale = namespaced[Policy]{}, true
	x.invalid, x.problemsStale = map[[2]string]error{}, true
	for _, p := range all {
		x.setPolicy(p)
	}
}

// belongs reports whether the attachment's pod already owns the IP.
func (x *index) belongs(a netip.Addr, to Attachment) bool {
	if old := x.attached[a]; old != nil {
		return old.Namespace == to.Namespace && old.Name == to.Name
	}
	_, pod := x.owner(a)
	return pod != nil && pod.Namespace == to.Namespace && pod.Name == to.Name
}

func (x *index) attach(attachment Attachment) {
	for _, a := range normalize(attachment.Addresses) {
		x.markTouched(a, !x.belongs(a, attachment))
	}

	x.detach(attachment.ID)
	for _, a := range normalize(attachment.Addresses) {
		x.attached[a] = &attachment
		x.touch(a)
	}
}

func (x *index) detach(id string) {
	delete(x.last, id)
	for a, attachment := range x.attached {
		if attachment.ID == id {
			delete(x.attached, a)
			x.touch(a)
		}
	}
}

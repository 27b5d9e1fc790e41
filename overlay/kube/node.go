package kube

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay"
)

// Convert returns a Node in the form for package overlay, as a [Source] with these options delivers it. It uses only
// AnnotationPrefix, AddressAnnotation, AddressTypes, SiteLabel and SkipTunnel of o. It does not change n, and the
// result does not share slices or maps with n.
//
// It reads name, UID and creationTimestamp; spec.podCIDRs, or else spec.podCIDR; the annotation with the addresses, or
// else status.addresses; [PublicAddressAnnotation]; the label with the site; [TunnelAnnotation]; and the annotations
// with [DataAnnotationPrefix]. It does not check the values; [overlay.Plan] does. Use [overlay.Node.Equal] to skip
// updates that do not matter, such as heartbeats.
func Convert(n *corev1.Node, o Options) overlay.Node {
	r := newReader(o)
	return r.read(n, overlay.Node{})
}

// keys are the annotations and the label of one network.
type keys struct {
	address, public, tunnel, site string
	data                          string // the prefix of the data annotations
}

func keysOf(o Options) keys {
	p := kubewatch.Prefix(o.AnnotationPrefix)
	return keys{
		address: cmp.Or(o.AddressAnnotation, p.Key(AddressAnnotation)), public: p.Key(PublicAddressAnnotation),
		tunnel: p.Key(TunnelAnnotation), data: p.Key(DataAnnotationPrefix), site: cmp.Or(o.SiteLabel, SiteLabel),
	}
}

// A reader converts a Node of the API to a node of the overlay. It is not safe for concurrent use.
type reader struct {
	keys  keys
	types []string // which of status.addresses to use; empty means InternalIP

	skipTunnel bool

	scratch [2][]string // for the addresses of one Node
}

func newReader(o Options) reader {
	return reader{keys: keysOf(o), types: o.AddressTypes, skipTunnel: o.SkipTunnel}
}

// read returns n as a node of the overlay. If that equals old, it returns old and allocates nothing, so that a
// heartbeat only costs a comparison.
func (r *reader) read(n *corev1.Node, old overlay.Node) overlay.Node {
	seen := overlay.Node{
		Name: n.Name, UID: string(n.UID), Created: n.CreationTimestamp.UTC(),
		PodCIDRs: podCIDRs(n), Site: n.Labels[r.keys.site],
	}
	seen.Addresses, seen.Private = r.addresses(n)
	if !r.skipTunnel {
		seen.Tunnel = n.Annotations[r.keys.tunnel]
		seen.Data = r.data(n, old.Data)
	}
	if seen.Equal(old) {
		return old
	}

	seen.PodCIDRs, seen.Addresses = slices.Clone(seen.PodCIDRs), slices.Clone(seen.Addresses)
	seen.Private = append([]string(nil), seen.Private...)
	return seen
}

// data returns n's data annotations, or nil if it has none. If they equal old, it returns old without allocating.
func (r *reader) data(n *corev1.Node, old map[string]string) map[string]string {
	count, same := 0, true
	for annotation, value := range n.Annotations {
		if key, ok := strings.CutPrefix(annotation, r.keys.data); ok {
			before, had := old[key]
			count++
			same = same && had && before == value
		}
	}
	if count == 0 {
		return nil
	}
	if same && count == len(old) {
		return old
	}

	values := make(map[string]string, count)
	for annotation, value := range n.Annotations {
		if key, ok := strings.CutPrefix(annotation, r.keys.data); ok {
			values[key] = value
		}
	}
	return values
}

// addresses returns the addresses of n and its private ones, which are valid until the next call.
func (r *reader) addresses(n *corev1.Node) (addresses, private []string) {
	addresses = appendList(r.scratch[0][:0], n.Annotations[r.keys.address])
	annotated := len(addresses) > 0
	private = r.scratch[1][:0]
	public := strings.TrimSpace(n.Annotations[r.keys.public])

	internal := string(corev1.NodeInternalIP)
	types := r.types
	if len(types) == 0 {
		types = []string{internal}
	}

	switch {
	case annotated && public != "":
		private = append(private, addresses...)
	case !annotated:
		for _, t := range types {
			addresses = appendStatus(addresses, n, t)
		}
		if public != "" || !slices.Contains(types, internal) {
			private = appendStatus(private, n, internal)
		}
	}
	if public != "" {
		addresses = withPublic(addresses, public)
	}

	r.scratch = [2][]string{addresses, private}
	return addresses, private
}

// withPublic replaces the addresses of each IP family for which public lists an IP. If public has no valid IP, it
// replaces all addresses, so that the planner reports it.
func withPublic(addresses []string, public string) []string {
	if public == NoPublicAddress {
		return addresses[:0]
	}

	var buf [2]string
	given := appendList(buf[:0], public)
	valid := slices.ContainsFunc(given, func(s string) bool { _, err := netip.ParseAddr(s); return err == nil })

	addresses = slices.DeleteFunc(addresses, func(a string) bool {
		sameFamily := func(s string) bool { return strings.Contains(s, ":") == strings.Contains(a, ":") }
		return !valid || slices.ContainsFunc(given, sameFamily)
	})
	return slices.Insert(addresses, 0, given...)
}

// appendList appends the entries of a comma-separated list.
func appendList(list []string, text string) []string {
	for a := range strings.SplitSeq(text, ",") {
		a = strings.TrimSpace(a)
		if a != "" {
			list = append(list, a)
		}
	}
	return list
}

// appendStatus appends the addresses of one type.
func appendStatus(list []string, n *corev1.Node, kind string) []string {
	for _, a := range n.Status.Addresses {
		if string(a.Type) == kind {
			list = append(list, a.Address)
		}
	}
	return list
}

// podCIDRs returns the prefixes of n. API servers before dual stack have only the singular field.
func podCIDRs(n *corev1.Node) []string {
	if len(n.Spec.PodCIDRs) == 0 && n.Spec.PodCIDR != "" {
		return []string{n.Spec.PodCIDR}
	}
	return n.Spec.PodCIDRs
}

// condition is a Node's NetworkUnavailable condition, or zero if it has none.
type condition struct {
	status          corev1.ConditionStatus
	reason, message string
}

func isNetworkCondition(c corev1.NodeCondition) bool { return c.Type == corev1.NodeNetworkUnavailable }

func conditionOf(n *corev1.Node) condition {
	i := slices.IndexFunc(n.Status.Conditions, isNetworkCondition)
	if i < 0 {
		return condition{}
	}
	c := n.Status.Conditions[i]
	return condition{c.Status, c.Reason, c.Message}
}

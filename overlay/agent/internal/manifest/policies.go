package manifest

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apivalidation "k8s.io/apimachinery/pkg/api/validation"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

const (
	networkingGroup = networkingv1.GroupName
	clusterGroup    = "policy.networking.k8s.io"

	// These are limits of a ClusterNetworkPolicy.
	maxPriority = 1000
	maxItems    = 25
	maxRuleName = 100
	domainName  = `^(\*\.)?([a-zA-Z0-9]([-\w]*[a-zA-Z0-9])?\.)+[a-zA-Z0-9]([-\w]*[a-zA-Z0-9])?\.?$`
)

// checkKind reports whether an object can be converted by its kind. A policy that is skipped for a typo in its header
// would leave its pods unprotected, so that is an error.
func (r *reader) checkKind(m manifest) (bool, error) {
	versions := map[string][]string{
		"NetworkPolicy":        {networkingGroup + "/v1"},
		"ClusterNetworkPolicy": {clusterGroup + "/v1beta1", clusterGroup + "/v1alpha2"},
	}[m.kind]
	ours := m.group == networkingGroup || m.group == clusterGroup
	// Another project's API group has its own domain.
	foreign := strings.Contains(m.group, ".") && !strings.HasSuffix(m.group, "k8s.io")

	switch {
	case slices.Contains(versions, m.version) && m.name == "":
		return false, m.errorf("metadata", "metadata.name: is missing; give the policy a name")
	case slices.Contains(versions, m.version):
		return true, nil
	case versions != nil && !foreign:
		return false, m.errorf("apiVersion", "apiVersion: is %q; use %s", m.version, versions[0])
	case strings.HasSuffix(m.kind, "NetworkPolicy"):
		r.warn("%s: %v of %s is skipped, because the agent does not enforce this kind", m.at(""), m.header, m.version)
		return false, nil
	case ours && !slices.Contains([]string{"Ingress", "IngressClass", "IPAddress", "ServiceCIDR"}, m.kind) &&
		!strings.HasSuffix(m.kind, "List"):
		return false, m.errorf("kind", "kind: %q is not a kind of %s; use %s", m.kind, m.version,
			map[string]string{networkingGroup: "NetworkPolicy", clusterGroup: "ClusterNetworkPolicy"}[m.group])
	}
	return true, nil
}

// unknownKey returns the last key in an error about an unknown field, or "". apimachinery has no type for that error.
func unknownKey(err error) string {
	if found := regexp.MustCompile(`unknown field "([^"]*)"`).FindStringSubmatch(err.Error()); found != nil {
		return lastKey(found[1])
	}
	return ""
}

// decodeStrict decodes an object, and returns an error for each unknown field.
func (m manifest) decodeStrict(into any) error {
	if err := m.decode(into); err != nil {
		return err
	}

	fields := maps.Clone(m.fields)
	delete(fields, "status") // a NetworkPolicy had one from Kubernetes 1.24 to 1.27
	err := runtime.DefaultUnstructuredConverter.FromUnstructuredWithValidation(fields, into, true)
	unknown, ok := runtime.AsStrictDecodingError(err)
	if !ok {
		return nil // decode has checked the types
	}

	var faults []error
	for _, err := range unknown.Errors() {
		faults = append(faults, m.errorf(unknownKey(err), "%w; correct its spelling or its indentation", err))
	}
	return errors.Join(faults...)
}

// networkPolicy converts a NetworkPolicy. It refuses values that the API server would, and warns of rules that are
// accepted there but have no effect.
func (r *reader) networkPolicy(m manifest) (any, error) {
	var p networkingv1.NetworkPolicy
	if err := m.decodeStrict(&p); err != nil {
		return nil, err
	}
	p.Namespace = m.namespace

	v := validator{manifest: m}
	v.metadata(p.ObjectMeta)
	v.spec(p.Spec)
	if len(v.faults) > 0 {
		return nil, errors.Join(v.faults...)
	}
	r.warnings = append(r.warnings, v.warnings...)

	converted := policykube.Convert(&p)
	if err := converted.Validate(); err != nil {
		r.warn("%s: %v", m.at(""), err)
	}

	ingressIgnored := converted.Ingress == nil && len(p.Spec.Ingress) > 0
	egressIgnored := converted.Egress == nil && len(p.Spec.Egress) > 0
	if ingressIgnored || egressIgnored {
		r.warn("%s: %v has rules for a direction that policyTypes omits; they have no effect",
			m.at("policyTypes"), m.header)
	}
	return converted, nil
}

// clusterPolicy converts a ClusterNetworkPolicy. Every fault is an error except domainNames, which the API accepts
// and on which the agent fails closed.
func (r *reader) clusterPolicy(m manifest) (any, error) {
	var object outline
	if err := m.decodeStrict(&object); err != nil {
		return nil, err
	}

	v := validator{manifest: m}
	v.metadata(object.ObjectMeta)
	v.clusterObject("spec", object.Spec)
	if len(v.faults) > 0 {
		return nil, errors.Join(v.faults...)
	}

	// A bad priority and domainNames are set aside, so that Validate finds the other faults.
	fields := runtime.DeepCopyJSON(m.fields)
	spec, _ := fields["spec"].(map[string]any)
	badPriority := replaceBadPriority(spec)
	replaceDomainNames(spec)
	if err := policykube.ConvertClusterPolicy(fields).Validate(); err != nil {
		return nil, fmt.Errorf("%s: %w", m.at(unknownKey(err)), err)
	}
	if badPriority != nil {
		return nil, m.errorf("priority", "spec.priority: is %v; use a number from 0 to %d", badPriority, maxPriority)
	}

	converted := policykube.ConvertClusterPolicy(m.fields)
	if err := converted.Validate(); err != nil {
		r.warn("%s: %v", m.at("domainNames"), err)
	}
	return converted, nil
}

// replaceBadPriority makes a missing or out-of-range priority valid, and returns what it was, or nil.
func replaceBadPriority(spec map[string]any) (bad any) {
	priority, isNumber := spec["priority"].(int64)
	switch {
	case spec != nil && spec["priority"] == nil:
		bad = "missing"
	case isNumber && (priority < 0 || priority > maxPriority):
		bad = priority
	default:
		return nil
	}

	spec["priority"] = int64(0)
	return bad
}

// replaceDomainNames turns each domainNames peer into a peer for all nodes, because neither kind has named ports.
func replaceDomainNames(spec map[string]any) {
	for _, rule := range objectsIn(spec["egress"]) {
		for _, peer := range objectsIn(rule["to"]) {
			if _, isList := peer["domainNames"].([]any); !isList {
				continue
			}
			delete(peer, "domainNames")
			peer["nodes"] = map[string]any{}
		}
	}
}

// objectsIn returns the objects in a decoded JSON list.
func objectsIn(list any) (objects []map[string]any) {
	items, _ := list.([]any)
	for _, item := range items {
		if object, ok := item.(map[string]any); ok {
			objects = append(objects, object)
		}
	}
	return objects
}

// A validator finds the values of a policy that the API server refuses.
type validator struct {
	manifest
	faults   []error
	warnings []string
}

// check records a fault at path unless ok is true.
func (v *validator) check(ok bool, path, format string, args ...any) {
	if !ok {
		key, _, _ := strings.Cut(lastKey(path), "[")
		v.faults = append(v.faults, v.errorf(key, "%s: %s", path, fmt.Sprintf(format, args...)))
	}
}

func (v *validator) metadata(meta metav1.ObjectMeta) {
	meta.Namespace, meta.ManagedFields = v.namespace, nil // the server rewrites the latter
	for _, err := range apivalidation.ValidateObjectMeta(&meta, v.namespace != "", apivalidation.NameIsDNSSubdomain,
		field.NewPath("metadata")) {
		v.check(false, err.Field, "%s", err.ErrorBody())
	}
}

func (v *validator) spec(s networkingv1.NetworkPolicySpec) {
	v.check(len(s.PolicyTypes) <= 2, "spec.policyTypes", "has %d items; list each direction once", len(s.PolicyTypes))
	v.selector("spec.podSelector", &s.PodSelector)
	for i, t := range s.PolicyTypes {
		v.check(t == networkingv1.PolicyTypeIngress || t == networkingv1.PolicyTypeEgress,
			fmt.Sprintf("spec.policyTypes[%d]", i), "is %q; use Ingress or Egress", t)
	}

	for i, r := range s.Ingress {
		v.rule(fmt.Sprintf("spec.ingress[%d]", i), "from", r.From, r.Ports)
	}
	for i, r := range s.Egress {
		v.rule(fmt.Sprintf("spec.egress[%d]", i), "to", r.To, r.Ports)
	}
}

func (v *validator) selector(path string, s *metav1.LabelSelector) {
	_, err := metav1.LabelSelectorAsSelector(s)
	v.check(err == nil, path, "%v", err)
}

// rule validates a NetworkPolicy rule. key is the field that lists its peers: "from" or "to".
func (v *validator) rule(path, key string, peers []networkingv1.NetworkPolicyPeer,
	ports []networkingv1.NetworkPolicyPort,
) {
	for i, p := range peers {
		path := fmt.Sprintf("%s.%s[%d]", path, key, i)
		v.selector(path+".podSelector", p.PodSelector)
		v.selector(path+".namespaceSelector", p.NamespaceSelector)
		hasSelector := p.PodSelector != nil || p.NamespaceSelector != nil
		v.check((p.IPBlock != nil) != hasSelector, path,
			"needs either ipBlock or selectors; write podSelector: {} for all pods of the namespace")
		if p.IPBlock != nil {
			v.block(path+".ipBlock", p.IPBlock)
		}
	}

	for i, p := range ports {
		v.port(fmt.Sprintf("%s.ports[%d]", path, i), p)
	}
}

// block accepts leading zeros and host bits, as the API server did before Kubernetes 1.36 and still does in existing
// policies. The agent omits a rule with leading zeros.
func (v *validator) block(path string, b *networkingv1.IPBlock) {
	parse := func(path, cidr string) netip.Prefix {
		p, err := netip.ParsePrefix(cidr)
		if p != p.Masked() {
			v.warnings = append(v.warnings,
				v.errorf("", "%s: is %s, which Kubernetes 1.36 and later refuse; write %v", path, cidr, p.Masked()).Error())
		}
		if err != nil {
			p, err = netip.ParsePrefix(regexp.MustCompile(`\b0+(\d)`).ReplaceAllString(cidr, "$1"))
		}
		v.check(err == nil, path, "is %q; write a prefix such as 192.0.2.0/24", cidr)
		return p
	}

	whole := parse(path+".cidr", b.CIDR)
	for i, cidr := range b.Except {
		path := fmt.Sprintf("%s.except[%d]", path, i)
		if p := parse(path, cidr); p.IsValid() && whole.IsValid() {
			v.check(whole.Contains(p.Addr()) && p.Bits() > whole.Bits(), path, "is %s; use a smaller prefix within %s",
				cidr, b.CIDR)
		}
	}
}

func (v *validator) port(path string, p networkingv1.NetworkPolicyPort) {
	if p.Protocol != nil {
		v.check(slices.Contains([]corev1.Protocol{corev1.ProtocolTCP, corev1.ProtocolUDP, corev1.ProtocolSCTP}, *p.Protocol),
			path+".protocol", "is %q; use TCP, UDP or SCTP", *p.Protocol)
	}

	numbered := p.Port != nil && p.Port.Type == intstr.Int
	if numbered {
		v.check(validation.IsValidPortNum(int(p.Port.IntVal)) == nil, path+".port", "is %v; use 1 to 65535", p.Port)
	} else if p.Port != nil {
		v.check(validation.IsValidPortName(p.Port.StrVal) == nil, path+".port",
			"is %q; use a number without quotes, or the name of a container's port", p.Port.StrVal)
	}

	if p.EndPort != nil {
		v.check(numbered && *p.EndPort >= p.Port.IntVal && validation.IsValidPortNum(int(*p.EndPort)) == nil,
			path+".endPort", "is %d; port must be a number, and endPort must be between port and 65535", *p.EndPort)
	}
}

// clusterObject checks the rules of the CRD that the agent does not need, and that Validate therefore lacks. In that
// schema, a key has the same rules wherever it appears. The API server takes null for a missing field.
func (v *validator) clusterObject(path string, object map[string]any) {
	for _, key := range slices.Sorted(maps.Keys(object)) {
		path := path + "." + key
		switch value := object[key].(type) {
		case string:
			length := utf8.RuneCountInString(value)
			v.check(key != "name" || length <= maxRuleName, path, "has %d characters; use at most %d", length, maxRuleName)
		case []any:
			v.clusterList(path, key, value)
		case map[string]any:
			switch key {
			case "namespaces", "nodes", "namespaceSelector", "podSelector":
				continue // their keys are labels
			case "pods":
				v.check(value["podSelector"] != nil, path, "lacks podSelector; write podSelector: {} for all pods")
			case "tcp", "udp", "sctp":
				v.check(value["destinationPort"] != nil, path, "lacks destinationPort; use the range 1 to 65535 for all")
			case "range":
				start, isNumber := value["start"].(int64)
				v.check(!isNumber || value["end"] != start, path, "starts and ends at %d; use the field number instead of a range",
					start)
			}
			v.clusterObject(path, value)
		}
	}
}

// clusterList is clusterObject for the list under a key.
func (v *validator) clusterList(path, key string, items []any) {
	v.check(len(items) > 0 || !slices.Contains([]string{"protocols", "networks", "domainNames"}, key), path,
		"is empty; add an item, or omit it")
	if len(items) > maxItems {
		v.check(false, path, "has %d items; use at most %d, and add another rule or policy", len(items), maxItems)
		return
	}

	for i, item := range items {
		at := fmt.Sprintf("%s[%d]", path, i)
		switch item := item.(type) {
		case map[string]any:
			maps.DeleteFunc(item, func(_ string, value any) bool { return value == nil })
			v.check(len(item) <= 1 || !slices.Contains([]string{"from", "to", "protocols"}, key), at,
				"has %d keys; make each a separate list item", len(item))
			v.clusterObject(at, item)
		case string:
			v.check(slices.Index(items, any(item)) == i, path, "has %s twice; remove one", item)
			prefix, _ := netip.ParsePrefix(item) // Validate reports an invalid one
			v.check(prefix == prefix.Masked(), at, "is %s; write %v", item, prefix.Masked())
			v.check(key != "domainNames" || regexp.MustCompile(domainName).MatchString(item), at,
				"is %q; write a name such as example.com or *.example.com", item)
		}
	}
}

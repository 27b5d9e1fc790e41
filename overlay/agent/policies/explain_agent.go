package policies

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/policy"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

// explainPage is a private page, because its answers reveal labels and policies from the whole cluster.
const explainPage = "/policies/explain"

// lookupTimeout limits each request for Pods.
const lookupTimeout = 5 * time.Second

// explainPages returns the page behind the explain command. p is nil if the agent does not enforce policies.
func explainPages(p *policies) map[string]http.Handler {
	return map[string]http.Handler{"GET " + explainPage: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var answer policy.Explanation
		q, err := parseQuestion(r.URL.Query())
		if p == nil {
			err = errors.New("the agent does not enforce policies; " +
				"run it with -network-policy, or pass manifests to the agent's explain command with -f")
		}
		if err == nil {
			answer, err = p.explain(r.Context(), q, r.URL.Query().Get("namespace"))
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}

		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(answer) // the client reports an incomplete answer
	})}
}

// A lookup completes a question from the topology and the API server. The enforcer's view is not enough: its source
// omits hostNetwork pods, and other nodes' pods while no policy needs them.
type lookup struct {
	*policies
	namespace string // -namespace
	topology  overlay.Topology
	nodes     nodeList
	others    []policy.Pod // fetched from the API server
	failure   error        // the first failed API request
}

// explain answers a question in the running agent. It looks up the pods that the enforcer may lack, and adds notes on
// what could make real traffic differ from the verdict.
func (p *policies) explain(ctx context.Context, q policy.Question, namespace string) (policy.Explanation, error) {
	l := &lookup{policies: p, namespace: namespace, topology: p.node.Topology()}
	l.nodes = l.findNodes()
	from, fromErr := l.resolveEnd(ctx, &q.From)
	to, toErr := l.resolveEnd(ctx, &q.To)
	if err := cmp.Or(fromErr, toErr); err != nil {
		return policy.Explanation{}, err
	}

	if to != nil && to.Spec.HostNetwork {
		q.To = hostEnd(to, hostAddresses(to))
		q.Port = portOn(to, q.Port)
	}
	if from != nil && from.Spec.HostNetwork {
		q.From = hostEnd(from, l.sourceIPs(from, q.To))
	}

	e, err := p.enforcer.Explain(q, l.others...)
	if err != nil {
		return e, errors.Join(err, l.failure)
	}

	if l.failure != nil && e.Verdict == policy.Unknown {
		e.Notes = append(e.Notes, l.failure.Error())
	}
	l.nodes.noteTunnelSource(&e)
	l.dnatHints(ctx, e.Connections[0].To).qualifyVerdict(&e)
	for _, gap := range p.enforcementGaps() {
		e.Notes = append(e.Notes, text.OneLine(gap.Error()))
	}
	if p.peersMissing.Load() {
		e.Notes = append(e.Notes, "the agent has not listed the pods of other nodes yet, so selectors do not match them")
	}
	return e, nil
}

// dnatHints collects what shows whether the destination is a ClusterIP or a hostPort. It omits Services, which the
// agent is not permitted to read.
func (l *lookup) dnatHints(ctx context.Context, to policy.End) dnatHints {
	// The kubelet sets this variable. KUBERNETES_SERVICE_HOST is often replaced by another address of the API server.
	f := dnatHints{nodes: l.nodes, apiIPs: []string{os.Getenv("KUBERNETES_PORT_443_TCP_ADDR")}}
	if to.HostNetwork && to.Name == "" { // a node, whose pods in any namespace may have hostPorts
		for _, p := range l.listPods(ctx, "", fields.Set{"spec.nodeName": to.Node}) {
			f.pods = append(f.pods, &p)
		}
		f.podsErr = l.failure
	}
	return f
}

// findNodes returns all known nodes. The local node comes first, with every address of this host.
func (l *lookup) findNodes() nodeList {
	addresses, _ := host.Addresses(nil) // the topology has the important ones
	own := nodeInfo{name: l.node.Config().Node, addresses: slices.SortedFunc(maps.Keys(addresses), netip.Addr.Compare)}
	if self := l.topology.Self; self != nil {
		own.addresses = append(own.addresses, self.Underlay, self.Alternate)
		own.podCIDRs = self.PodCIDRs
	}

	all := nodeList{own}
	for _, p := range l.topology.Peers {
		all = append(all, nodeInfo{p.Name, []netip.Addr{p.Underlay, p.Alternate, p.Public}, p.PodCIDRs})
	}
	return all
}

// resolveEnd returns the Pod that an end names, if the API server has it. For an IP, it fills in the node instead.
func (l *lookup) resolveEnd(ctx context.Context, end *policy.End) (*corev1.Pod, error) {
	if end.Name == "" {
		l.locateIP(ctx, end)
		return nil, nil
	}

	if kind, name, qualified := strings.Cut(end.Name, "/"); qualified {
		if kindOf(kind) != "Pod" {
			return nil, fmt.Errorf("%s/%s: the running agent reads neither workloads nor Services; "+
				"name a pod, or pass manifests to the agent's explain command with -f", end.Namespace, end.Name)
		}
		end.Name = name
	}

	for _, p := range l.listPods(ctx, end.Namespace, fields.Set{"metadata.name": end.Name}) {
		switch {
		case p.Namespace != end.Namespace || p.Name != end.Name:
			continue
		case hasFinished(&p):
			return nil, errFinished(&p)
		case !p.Spec.HostNetwork:
			pod, _ := policykube.ConvertPod(&p)
			l.others = append(l.others, pod)
		}

		for _, s := range l.nodes { // for a pod that has no IP yet
			if p.Spec.NodeName == "" || p.Spec.NodeName == s.name {
				end.Within = append(end.Within, s.podCIDRs...)
			}
		}
		return &p, nil
	}

	// There is no such pod, so try to read namespace/name as kind/name.
	if other, possible := asKind(*end, l.namespace); possible && l.failure == nil {
		*end = other
		return l.resolveEnd(ctx, end)
	}
	return nil, nil
}

// locateIP finds the node that an IP belongs to, and fetches the pod that has it if that runs on another node.
func (l *lookup) locateIP(ctx context.Context, end *policy.End) {
	l.nodes.markNodeIP(end)
	remote := l.nodes[1:].find(func(s nodeInfo) bool { return s.hasPodAt(end.Address) }).name
	if end.HostNetwork || l.nodes[0].hasPodAt(end.Address) {
		return
	}

	field, value := "spec.nodeName", remote
	if remote == "" { // only as a fallback: status.podIP holds just a pod's first IP
		field, value = "status.podIP", end.Address.String()
	}
	for _, p := range l.listPods(ctx, "", fields.Set{field: value}) {
		if pod, counts := policykube.ConvertPod(&p); counts && slices.Contains(pod.Addresses, end.Address) {
			l.others = append(l.others, pod)
		}
	}
	end.Node = remote // a starting pod may have the IP before the API server knows
}

// sourceIPs returns the IPs from which a hostNetwork pod may send to the destination.
func (l *lookup) sourceIPs(p *corev1.Pod, to policy.End) []netip.Addr {
	own := hostAddresses(p)
	tunnel := l.nodes.named(p.Spec.NodeName).tunnelAddresses()

	receiver := to.Node
	for _, pod := range l.others {
		named := pod.Namespace == to.Namespace && pod.Name == to.Name
		if named || slices.Contains(pod.Addresses, to.Address) {
			receiver = pod.Node
		}
	}
	receiver = cmp.Or(receiver, l.nodes.find(func(s nodeInfo) bool { return s.hasPodAt(to.Address) }).name)

	backend := l.node.Config().Backend.Describe()
	if !backend.TunnelAddresses || to.HostNetwork || receiver == "" || receiver == p.Spec.NodeName {
		return own
	}

	// We know whether the path is tunneled only if this node is one of its ends.
	for _, peer := range l.topology.Peers {
		ends := []string{p.Spec.NodeName, receiver}
		if slices.Contains(ends, peer.Name) && slices.Contains(ends, l.nodes[0].name) {
			if peer.Path == overlay.Direct {
				return own
			}
			return tunnel
		}
	}
	return append(own, tunnel...)
}

// listPods returns the Pods that match a field selector. It needs the same RBAC permission as the source.
// After one failure it sends no more requests.
func (l *lookup) listPods(ctx context.Context, namespace string, selector fields.Set) []corev1.Pod {
	if l.failure != nil {
		return nil
	}

	var list corev1.PodList
	query := url.Values{
		"fieldSelector":   {selector.AsSelector().String()},
		"resourceVersion": {"0"}, // from the API server's cache
	}
	path := []string{"api/v1/namespaces", namespace, "pods"}
	if namespace == "" {
		path = []string{"api/v1/pods"}
	}

	if err := l.get(ctx, path, query, &list); err != nil {
		l.failure = fmt.Errorf("the agent cannot ask the API server for pods: %w", err)
	}
	return list.Items
}

// get decodes the API server's JSON response, of which it reads at most 32 MiB.
func (l *lookup) get(ctx context.Context, path []string, query url.Values, into any) error {
	api, err := l.cluster.API()
	if err != nil {
		return err
	}
	server, _, err := rest.DefaultServerUrlFor(api.Config)
	if err != nil {
		return err
	}
	client, err := rest.HTTPClientFor(api.Config)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	server = server.JoinPath(path...)
	server.RawQuery = query.Encode()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, server.String(), nil)
	if err != nil {
		return err
	}
	request.Header.Set("Accept", "application/json")

	answer, err := client.Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close() //nolint:errcheck // nothing was written
	if answer.StatusCode != http.StatusOK {
		return errors.New("it answers " + answer.Status)
	}

	return json.NewDecoder(io.LimitReader(answer.Body, 32<<20)).Decode(into)
}

// isolatedPods returns a table for the status command. It is kept out of the status file, which would otherwise change
// with every pod.
func (p *policies) isolatedPods() []agent.Table {
	t := agent.Table{Name: "isolated pods", Columns: []string{"ISOLATED POD", "ADDRESSES", "INGRESS", "EGRESS", "MODE"}}
	for _, pod := range p.enforcer.Isolated() {
		mode := "enforce"
		if pod.Audited {
			mode = "audit"
		}
		t.Rows = append(t.Rows, []string{
			pod.Namespace + "/" + pod.Name, text.Cell(pod.Addresses),
			strings.Join(pod.Ingress, ","), strings.Join(pod.Egress, ","), mode,
		})
	}
	return []agent.Table{t}
}

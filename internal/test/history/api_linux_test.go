package history

import (
	"bytes"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"path"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

// An object is a piece of JSON.
type object = map[string]any

func encode(value any) []byte {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // all values are the test's own
	}
	return text
}

// apiServer translates the model's values to Kubernetes objects.
type apiServer struct{ *fakeapi.Server }

func newAPIServer(t *testing.T) apiServer {
	api := apiServer{fakeapi.New(t)}
	api.put("CustomResourceDefinition", object{
		"metadata": object{"name": "clusternetworkpolicies.policy.networking.k8s.io"},
		"spec":     object{"versions": []object{{"name": "v1beta1", "served": true}}},
		"status":   object{"conditions": []object{{"type": "Established", "status": "True"}}},
	})
	return api
}

func (api apiServer) put(kind string, o object) { api.Put(fakeapi.Parse(kind, string(encode(o)))...) }

func (api apiServer) putNamespace(name, team string) {
	labels := object{"kubernetes.io/metadata.name": name, "team": team}
	api.put("Namespace", object{"metadata": object{"name": name, "labels": labels}})
}

// patchPod keeps the condition that the agent writes, as the kubelet does. It has no effect if the Pod is gone, or if
// another Pod has taken its name.
func (api apiServer) patchPod(p *pod, metadata, status object) {
	metadata["uid"] = p.uid
	api.patch(path.Join("namespaces", p.Namespace, "pods", p.name), object{"metadata": metadata, "status": status})
}

// patchNode keeps the annotations that the agent writes.
func (api apiServer) patchNode(name string, patch object) { api.patch(path.Join("nodes", name), patch) }

func nodeStatus(ip netip.Addr) object {
	return object{"addresses": []object{{"type": "InternalIP", "address": ip}}}
}

func (api apiServer) patch(name string, patch object) {
	request := httptest.NewRequest(http.MethodPatch, path.Join("/api/v1", name), bytes.NewReader(encode(patch)))
	request.Header.Set("Content-Type", "application/strategic-merge-patch+json")
	api.ServeHTTP(httptest.NewRecorder(), request)
}

func (api apiServer) hasPod(p *pod) bool {
	stored := api.Get("pods", p.String())
	return stored != nil && string(stored.GetUID()) == p.uid
}

func (api apiServer) deletePod(p *pod) {
	if api.hasPod(p) {
		api.Delete("pods", p.String())
	}
}

func (api apiServer) applyPolicy(p policy) {
	kind, resource, spec := "NetworkPolicy", "networkpolicies", networkPolicySpec
	if p.Tier != "" {
		kind, resource, spec = "ClusterNetworkPolicy", "clusternetworkpolicies", clusterPolicySpec
	}

	if len(p.Rules) == 0 {
		api.Delete(resource, path.Join(p.Namespace, p.Name))
		return
	}
	api.put(kind, object{"metadata": object{"namespace": p.Namespace, "name": p.Name}, "spec": spec(p)})
}

var peersField = map[direction]string{ingress: "from", egress: "to"}

func selector(label, value string) object {
	if value == "" {
		return object{}
	}
	return object{"matchLabels": object{label: value}}
}

func podsSelector(team, app string) object {
	return object{"namespaceSelector": selector("team", team), "podSelector": selector("app", app)}
}

func networkPolicySpec(p policy) object {
	spec := object{"podSelector": selector("app", p.App)}

	var types []string
	for way, rules := range p.Rules {
		types = append(types, strings.ToUpper(string(way[:1]))+string(way[1:]))

		var list []object
		for _, r := range rules {
			entry := object{peersField[way]: networkPolicyPeers(r.Peer)}
			if r.Port != 0 {
				entry["ports"] = []object{{"protocol": "TCP", "port": r.Port}, {"protocol": "UDP", "port": r.Port}}
			}
			list = append(list, entry)
		}
		spec[string(way)] = list
	}

	spec["policyTypes"] = types
	return spec
}

func networkPolicyPeers(p peer) []object {
	switch {
	case p.CIDR != "":
		return []object{{"ipBlock": object{"cidr": p.CIDR, "except": strings.Fields(p.Except)}}}
	case p.Pods == sameNamespace:
		return []object{{"podSelector": selector("app", p.App)}}
	case p.Pods == anywhere:
		return []object{podsSelector(p.Team, p.App)}
	default:
		return nil
	}
}

func clusterPolicySpec(p policy) object {
	subject := podsSelector(p.Team, p.App)
	subject["namespaceSelector"].(object)["matchExpressions"] = []object{
		{"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": []string{openNamespace}},
	}
	spec := object{"tier": p.Tier, "priority": p.Priority, "subject": object{"pods": subject}}

	for way, rules := range p.Rules {
		var list []object
		for _, r := range rules {
			entry := object{"action": r.Action, peersField[way]: []object{clusterPolicyPeer(r.Peer)}}
			if r.Port != 0 {
				port := object{"destinationPort": object{"number": r.Port}}
				entry["protocols"] = []object{{"tcp": port}, {"udp": port}}
			}
			list = append(list, entry)
		}
		spec[string(way)] = list
	}
	return spec
}

func clusterPolicyPeer(p peer) object {
	switch {
	case p.CIDR != "":
		return object{"networks": []string{p.CIDR}}
	case p.App == "":
		return object{"namespaces": selector("team", p.Team)}
	default:
		return object{"pods": podsSelector(p.Team, p.App)}
	}
}

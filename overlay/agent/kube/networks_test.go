package kube

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
)

const ownPrefix, ownSelector = "mynet.example.com", "app.kubernetes.io/name=mynet"

func newAPI(t *testing.T) *fakeapi.Server {
	api := fakeapi.New(t, fakeapi.Parse("Node", `{"metadata": {"name": "a", "labels": {"cnikit.io/site": "home"}}}`)...)
	api.Define("DaemonSet")
	api.Put(fakeapi.Parse("Pod", `{"metadata": {"name": "web", "namespace": "shop"}, "status": {"conditions": [
		{"type": "cnikit.io/Addresses"}, {"type": "mynet.example.com/Addresses"}]}}`)...)
	return api
}

func putAgents(api *fakeapi.Server, kind, namespace, name string) {
	const object = `{"metadata": {"name": %q, "namespace": %q, "labels": {"app.kubernetes.io/name": %[1]q}}}`
	api.Put(fakeapi.Parse(kind, fmt.Sprintf(object, name, namespace))...)
}

func connected(api *fakeapi.Server, c *Cluster) *Cluster {
	c.Connect = func(string) (API, error) {
		config := api.Config()
		config.ContentType = "application/vnd.kubernetes.protobuf"
		return API{Config: config}, nil
	}
	return c
}

// lastNode is a sink.
type lastNode struct{ overlay.Node }

func (l *lastNode) Replace(nodes []overlay.Node) { l.Node = nodes[0] }
func (l *lastNode) Upsert(node overlay.Node)     { l.Node = node }
func (l *lastNode) Delete(string)                {}

// advertise runs the feature on the node a. The number n is in each value that it publishes.
func advertise(t *testing.T, c *Cluster, n byte) (seen *lastNode, stop func()) {
	c.Advertise, c.PublicAddress = true, fmt.Sprint("203.0.113.", n)
	k := &feature{Cluster: c, name: "a"}
	source, err := k.newSource(nil, func(err error) { assert.NoError(t, err) })
	require.NoError(t, err)
	hooks, err := k.start(nil)
	require.NoError(t, err)
	hooks.Advertise(agent.Advertisement{
		Tunnel: overlay.Parameters{Port: int(n)}, Data: map[string]string{fmt.Sprint("key", n): "value"},
		Addresses: []netip.Addr{netip.AddrFrom4([4]byte{192, 0, 2, n})},
	})
	k.report(agent.Status{Ready: true}, nil)

	seen = &lastNode{}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(t, source.Run(ctx, seen)) })
	t.Cleanup(running.Wait)
	time.Sleep(time.Minute)
	synctest.Wait()
	return seen, func() {
		cancel()
		running.Wait()
	}
}

func cleanup(t *testing.T, c *Cluster, flags ...string) (code int, output string) {
	var out strings.Builder
	config := agent.Config{Program: "agent", Features: []agent.Feature{c.Feature()}}
	code = agent.Execute(t.Context(), config, append([]string{"cleanup"}, flags...), &out, &out)
	return code, out.String()
}

func patches(api *fakeapi.Server) (n int) {
	for _, r := range api.Requests() {
		if r.Verb == "patch" {
			n++
		}
	}
	return n
}

func TestTwoNetworksKeepTheirKeysApart(t *testing.T) {
	removed := []string{
		`nodes/a: removed annotation cnikit.io/public-address="203.0.113.1", ` +
			`annotation cnikit.io/tunnel="port=1", annotation cnikit.io/underlay-address="192.0.2.1", ` +
			`annotation data.cnikit.io/key1="value"%s` +
			"\nnamespaces/shop/pods/web: removed condition cnikit.io/Addresses\n",
		`nodes/a: removed annotation data.mynet.example.com/key2="value", ` +
			`annotation mynet.example.com/public-address="203.0.113.2", annotation mynet.example.com/tunnel="port=2", ` +
			`annotation mynet.example.com/underlay-address="192.0.2.2"%s` +
			"\nnamespaces/shop/pods/web: removed condition mynet.example.com/Addresses\n",
	}
	names := []string{"cnikit", "mynet"}
	for first, name := range names {
		t.Run(name+" leaves first", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				api, second := newAPI(t), 1-first
				clusters := []*Cluster{
					{AgentSelector: referenceSelector}, {AnnotationPrefix: ownPrefix, AgentSelector: ownSelector},
				}
				clusters[second].Condition = true
				putAgents(api, "DaemonSet", "kube-system", names[second])
				seen, stop := make([]*lastNode, 2), make([]func(), 2)
				for i, c := range clusters {
					seen[i], stop[i] = advertise(t, connected(api, c), byte(i+1))
				}
				require.Equal(t, 3, patches(api), "each network writes its annotations once, and one the condition")

				stop[first]()
				code, out := cleanup(t, clusters[first])
				require.Equal(t, fmt.Sprintf(removed[first], ""), out)
				require.Zero(t, code)

				stop[second]()
				for i, node := range seen {
					n := fmt.Sprint(i + 1)
					require.Equal(t, overlay.Node{
						Name: "a", Site: "home", Addresses: []string{"203.0.113." + n}, Private: []string{"192.0.2." + n},
						Tunnel: "port=" + n, Data: map[string]string{"key" + n: "value"},
					}, node.Node)
				}
				api.Delete("daemonsets", "kube-system/"+names[second])
				_, out = cleanup(t, clusters[second])
				require.Equal(t, fmt.Sprintf(removed[second], ", condition NetworkUnavailable"), out)
				node := api.Get("nodes", "a").(*corev1.Node)
				require.Empty(t, node.Annotations)
				require.Empty(t, node.Status.Conditions)
			})
		})
	}
}

func TestCleanupRemovesNothingOnADoubt(t *testing.T) {
	for name, c := range map[string]struct {
		cluster                 *Cluster
		flags                   []string
		kind, namespace, agents string
		refused                 map[string]int
		want                    string
	}{
		"the program names no agents": {cluster: &Cluster{}, want: `-selector="": is empty`},
		"its own agents run": {
			cluster: &Cluster{AnnotationPrefix: ownPrefix}, flags: []string{"-selector", ownSelector, "-namespace=net"},
			kind: "Pod", namespace: "net", agents: "mynet",
			want: "pods/mynet still exists in the namespace net; delete",
		},
		"it shares the keys of the reference network": {
			cluster: &Cluster{AgentSelector: ownSelector}, kind: "DaemonSet", namespace: "elsewhere", agents: "cnikit",
			want: "daemonsets/cnikit still exists in the namespace elsewhere, " +
				"and uses annotation keys with the prefix cnikit.io",
		},
		"it spells out the default prefix": {
			cluster: &Cluster{AnnotationPrefix: "cnikit.io", AgentSelector: ownSelector},
			kind:    "Pod", namespace: "elsewhere", agents: "cnikit", want: "Cluster.AnnotationPrefix",
		},
		"it has the label of the reference network": {
			cluster: &Cluster{AgentSelector: referenceSelector}, kind: "DaemonSet", namespace: "elsewhere", agents: "cnikit",
			want: "daemonsets/cnikit still exists in the namespace elsewhere",
		},
		"it may not look for agents": {
			cluster: &Cluster{AgentSelector: ownSelector}, refused: map[string]int{"daemonsets": 403},
			want: "nothing is removed: list /apis/apps/v1",
		},
		"its keys are the data of the reference network": {
			cluster: &Cluster{AnnotationPrefix: "data.cnikit.io", AgentSelector: ownSelector},
			want:    `AnnotationPrefix="data.cnikit.io": is reserved for the backend data of the prefix cnikit.io`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				api := newAPI(t)
				api.Behave(fakeapi.Behavior{Status: c.refused})
				if c.kind != "" {
					putAgents(api, c.kind, c.namespace, c.agents)
				}
				code, out := cleanup(t, connected(api, c.cluster), c.flags...)
				require.Contains(t, out, c.want)
				require.Equal(t, 1, code)
				require.Zero(t, patches(api))
			})
		})
	}
}

func TestABadPrefixStopsTheAgent(t *testing.T) {
	for _, prefix := range []string{"mynet.example.com/", "MyNet", "my net", ".", strings.Repeat("a.", 124) + "a"} {
		cluster := &Cluster{AnnotationPrefix: prefix}
		require.EqualError(t, agent.Run(t.Context(), agent.Config{Features: []agent.Feature{cluster.Feature()}}),
			fmt.Sprintf("AnnotationPrefix=%q: is not a DNS name of at most 248 characters; "+
				"write it like mynet.example.com, in lower case and without a slash", prefix))
	}
}

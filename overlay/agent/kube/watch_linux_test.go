package kube_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// A program is an agent in the test's own process, which copies the annotation "note" of objects to fake stores.
type program struct {
	api     *fakeapi.Server
	cluster *kube.Cluster
	config  agent.Config
	flags   []string
	stores  map[string]*reconciletest.Fake[string, string] // Its keys are resources.
}

// newProgram returns nil if the test has run in another process.
func newProgram(t *testing.T) *program {
	cnitest.Need(t, "veth", "vxlan")
	ip, dir := testenv.Tool(t, "ip"), testenv.RunDir(t)
	if !testenv.OwnProcess(t) {
		return nil
	}

	setUp := exec.CommandContext(t.Context(), ip, "-batch", "-")
	setUp.Stdin = strings.NewReader("link add eth0 up type veth peer name other\nlink set other up\n" +
		"address add 192.0.2.1/24 dev eth0\n")
	require.NoError(t, setUp.Run())

	backend, err := vxlan.New(vxlan.Config{})
	require.NoError(t, err)
	p := &program{api: fakeapi.New(t), cluster: &kube.Cluster{}, stores: map[string]*reconciletest.Fake[string, string]{}}
	p.config = agent.Config{Node: "a", Backend: backend, Features: []agent.Feature{p.cluster.Feature()}}
	p.flags = []string{
		"-kubeconfig", p.api.Listen(func(do func() error) error { return do() }).Kubeconfig(), "-plugin=ptp", "-http=",
		"-data-dir", dir, "-conf-dir", dir + "/conf", "-status-file", dir + "/status",
	}
	p.annotate("first")
	return p
}

func (p *program) annotate(note string) {
	for kind, rest := range map[string]string{
		"Node": `}, "spec": {"podCIDRs": ["10.244.1.0/24"]},
			"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}`,
		"Namespace":     `}`,
		"NetworkPolicy": `, "namespace": "a"}`,
	} {
		const object = `{"metadata": {"name": "a", "uid": "a", "annotations": {"note": %q}%s}`
		p.api.Put(fakeapi.Parse(kind, fmt.Sprintf(object, note, rest))...)
	}
}

func watchNotes[O any, P interface {
	*O
	metav1.Object
}](p *program, r schema.GroupVersionResource) {
	p.stores[r.Resource] = reconciletest.NewFake(map[string]string{})
	table := reconcile.NewTable("notes of "+r.Resource, p.stores[r.Resource], reconcile.TableOptions[string, string]{})
	keep := agent.Feature{Start: func(*agent.Node) (agent.Hooks, error) {
		return agent.Hooks{Targets: []reconcile.Target{table}}, nil
	}}

	noteOf := func(o P) (string, error) { return o.GetAnnotations()["note"], nil }
	p.config.Features = append(p.config.Features, keep, kube.Watch(p.cluster, r, noteOf, table))
}

// run runs the agent until the test ends.
func (p *program) run(t *testing.T) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	ended := make(chan error)
	go func() { ended <- agent.Run(ctx, p.config, p.flags...) }()
	t.Cleanup(func() {
		cancel()
		assert.NoError(t, <-ended)
	})
}

func (p *program) awaitNote(t *testing.T, note string) {
	for resource, store := range p.stores {
		require.Eventually(t, func() bool { return store.Vals()["a"]+store.Vals()["a/a"] == note },
			time.Minute, 10*time.Millisecond, resource)
	}
}

func (p *program) count(verb, resource string) (n int) {
	for _, r := range p.api.Requests() {
		if r.Verb == verb && r.Resource == resource {
			n++
		}
	}
	return n
}

func TestWatchSharesTheWatchesOfTheAgent(t *testing.T) {
	p := newProgram(t)
	if p == nil {
		return
	}
	watchNotes[metav1.PartialObjectMetadata](p, corev1.SchemeGroupVersion.WithResource("nodes"))
	watchNotes[corev1.Namespace](p, corev1.SchemeGroupVersion.WithResource("namespaces"))
	p.config.Features = append(p.config.Features, policies.Feature(p.cluster, policies.Options{}))
	watchNotes[networkingv1.NetworkPolicy](p, networkingv1.SchemeGroupVersion.WithResource("networkpolicies"))

	p.run(t)
	p.awaitNote(t, "first")
	p.annotate("second") // The agent's own sources ignore this change.
	p.awaitNote(t, "second")

	require.Eventually(t, func() bool { return p.count("watch", "pods") > 0 }, time.Minute, 10*time.Millisecond)
	for resource := range p.stores {
		require.Equal(t, 1, p.count("watch", resource), resource)
		require.LessOrEqual(t, p.count("list", resource), 1, "%s: a streamed list needs none", resource)
	}
}

func TestPlanListsOnceAlsoWithNodesFromAFile(t *testing.T) {
	p := newProgram(t)
	if p == nil {
		return
	}
	watchNotes[corev1.Node](p, corev1.SchemeGroupVersion.WithResource("nodes"))

	topology := t.TempDir() + "/nodes"
	self := overlay.Node{Name: "a", UID: "a", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.244.1.0/24"}}
	require.NoError(t, file.Write(topology, []overlay.Node{self}))

	var out strings.Builder
	args := append([]string{"plan", "-source=file", "-topology", topology}, p.flags...)
	agent.Execute(t.Context(), p.config, args, &out, os.Stderr)
	require.Regexp(t, `notes of nodes.*\n +\+ a: first\n`, out.String())
	require.LessOrEqual(t, p.count("list", "nodes"), 1)
	require.Empty(t, p.stores["nodes"].Vals())
}

func TestWatchRefusesWhatCannotWork(t *testing.T) {
	p := newProgram(t)
	if p == nil {
		return
	}
	watchNotes[corev1.Namespace](p, corev1.SchemeGroupVersion.WithResource("Namespace"))
	require.ErrorContains(t, agent.Run(t.Context(), p.config, p.flags...), `resource="Namespace": is not a resource`)
}

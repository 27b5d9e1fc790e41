package policies

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

// A gateTest is the gate of node "a", with the sink that feeds it.
type gateTest struct {
	*testing.T
	policy.Sink
	gate *gate
}

// startGate returns a gate that has read what an earlier one has left in the directory.
func startGate(t *testing.T, dir string) gateTest {
	enforcer, err := policy.New(policy.Config{Node: "a"})
	require.NoError(t, err)

	g := &gate{
		config: agent.Config{DataDir: dir}, socket: filepath.Join(dir, "sockets", "agent.sock"), enforcer: enforcer,
		scheduled: &scheduledPods{node: "a", next: enforcer.Sink().Pods, names: namesByNamespace{}},
	}
	g.pods.config = g.config
	g.load()
	return gateTest{t, g.sink(), g}
}

// requireOpen checks that the file closes all namespaces but these.
func (g gateTest) requireOpen(names ...string) {
	g.Helper()
	require.NoError(g, g.gate.writeFile())

	file, err := remote.ReadGate(g.gate.socket)
	require.NoError(g, err)
	require.Equal(g, remote.Gate{Closed: []string{remote.AllNamespaces}, Open: names}, file)
}

func namespacesNamed(names ...string) (all []policy.Namespace) {
	for _, name := range names {
		all = append(all, policy.Namespace{Name: name})
	}
	return all
}

func policyIn(namespace string) policy.Policy {
	return policy.Policy{Namespace: namespace, Name: "deny"}
}

func failedWatch(resource string) error {
	return reconcile.Finding{Code: codes.APIUnreachable, Subject: resource, Message: "watch " + resource}
}

func TestGateListsOpenNamespacesOnlyWhileTheClusterHasAPolicy(t *testing.T) {
	g := startGate(t, t.TempDir())
	g.Namespaces.Replace(namespacesNamed("free", "kube-system", "shop"))
	g.Policies.Replace([]policy.Policy{policyIn("shop")})
	g.requireOpen("free", "kube-system")
	require.True(t, g.gate.isUnknown("new"))
	require.True(t, g.gate.isOpen(""), "containers that are no pods")

	g.Policies.Set(policyIn("kube-system"))
	g.Namespaces.Delete(namespacesNamed("free")...)
	g.requireOpen()

	g.Policies.Delete(policyIn("shop"), policyIn("kube-system"))
	file, err := remote.ReadGate(g.gate.socket)
	require.NoError(t, err)
	require.Equal(t, remote.Gate{Closed: []string{}}, file)
	require.True(t, g.gate.isOpen("new"))
}

func TestGateOpensNoNamespaceWhileItMayMissPolicies(t *testing.T) {
	dir := t.TempDir()
	g := startGate(t, dir)
	g.Policies.Replace([]policy.Policy{policyIn("shop")})
	g.Namespaces.Replace(namespacesNamed("free", "shop"))

	g.gate.setSourceError(errors.Join(failedWatch("networkpolicies"), failedWatch("pods")))
	g.Namespaces.Set(namespacesNamed("bank", "blog")...)
	g.requireOpen("free")
	require.False(t, g.gate.isOpen("bank"))

	g.Policies.Set(policyIn("bank"))
	g.gate.setSourceError(failedWatch("pods"))
	g.requireOpen("blog", "free")

	next := startGate(t, dir)
	next.Namespaces.Replace(namespacesNamed("bank", "blog", "free", "mail", "shop", "wiki"))
	next.requireOpen("blog", "free")
	next.Policies.Replace([]policy.Policy{policyIn("bank"), policyIn("mail")})
	next.requireOpen("blog", "free", "shop", "wiki")
}

func TestGateOfAnOlderAgentHoldsUntilTheListsArrive(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, remote.Gate{Closed: []string{"shop"}}.Write(startGate(t, dir).gate.socket))

	g := startGate(t, dir)
	g.Namespaces.Replace(namespacesNamed("free", "shop"))
	require.True(t, g.gate.isOpen("free"))

	g.Policies.Replace([]policy.Policy{policyIn("shop")})
	g.requireOpen("free")
}

func TestGateOfALargeClusterListsOnlyLocalNamespaces(t *testing.T) {
	names := []string{"kube-system", "shop"}
	for i := range maxListed {
		names = append(names, fmt.Sprint("tenant", i))
	}

	g := startGate(t, t.TempDir())
	g.gate.pods.byLink["veth0"] = &localPod{Attachment: policy.Attachment{Namespace: "tenant1"}}
	g.Policies.Replace([]policy.Policy{policyIn("shop")})
	g.Namespaces.Replace(namespacesNamed(names...))
	g.requireOpen("kube-system", "tenant1")
	require.True(t, g.gate.isOpen("tenant2"), "the agent knows more than the file")

	g.Pods.Replace([]policy.Pod{
		{Namespace: "shop", Name: "db", Node: "a"},
		{Namespace: "tenant2", Name: "web", Node: "a"},
		{Namespace: "tenant3", Name: "web", Node: "a"},
		{Namespace: "tenant4", Name: "web", Node: "b"},
	})
	g.requireOpen("kube-system", "tenant1", "tenant2", "tenant3")

	g.Pods.Set(policy.Pod{Namespace: "tenant2", Name: "web", Node: "b"})
	g.Pods.Delete(policy.Pod{Namespace: "tenant3", Name: "web"})
	g.requireOpen("kube-system", "tenant1")

	g.Namespaces.Set(namespacesNamed("extra")...)
	g.Policies.Set(policyIn("kube-system"))
	g.requireOpen("tenant1")
}

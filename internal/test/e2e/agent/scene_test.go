package agent

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

const (
	example  = "../../../../examples/bridge-vxlan"
	patience = 3 * time.Minute // client-go waits up to a minute between two requests

	// N stands for the number of a Node.
	address4, address6 = "198.51.100.N", "2001:db8::N"
	pods4, pods6       = "10.244.N.0/24", "fd00:N::/64"
)

// TestAPIServer runs each scenario with its own Nodes and hosts. The agents have the rights of the deployment.
func TestAPIServer(t *testing.T) {
	s := start(t)
	s.run("nodes/join, leave, re-created", (*scene).testMembers)
	s.run("nodes/families", (*scene).testFamilies)
	s.run("nodes/several InternalIPs", (*scene).testSeveralAddresses)
	s.run("reports/Events and condition", (*scene).testReports)
	s.run("policies/the right to publish", (*scene).testRightToPublish)
	s.run("policies/published addresses", (*scene).testPublishedAddresses)
	s.run("policies/cost", (*scene).testCostOfPolicies)
	s.run("policies/a role without cluster policies", (*scene).testRoleWithoutClusterPolicies)
	s.run("informers", (*scene).testInformers)
	s.run("outage/restart and reboot", (*scene).testStartDuringOutage)
	s.run("outage/long disconnect", (*scene).testLongDisconnect)
	s.run("outage/killed, and the history is gone", (*scene).testKilled)
	s.run("outage/paused", (*scene).testPaused)
	s.run("outage/slow", (*scene).testSlow)
	s.run("outage/rights withdrawn", (*scene).testRightsWithdrawn)
	s.run("outage/etcd lost and restored", (*scene).testRestore)
	s.run("outage/certificate changed", (*scene).testCertificate) // last: a restart would refuse the token
}

// scene is a scenario on the shared API server.
type scene struct {
	testing.TB
	cluster *cluster.Cluster
	bin     string // directory of the agent and the plugin
	token   string // of the deployment's ServiceAccount

	core       typed.CoreV1Interface
	underlay   *cnitest.Underlay
	namespaces []*cnitest.Namespace
	macs       map[int]overlay.MAC // by the number of a Node
	env        []string            // of agents
}

func start(t testing.TB) *scene {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.VXLAN)
	s := &scene{TB: t, bin: t.TempDir()}
	build := exec.CommandContext(t.Context(), "go", "build", "-C", example, "-ldflags=-w", "-o", s.bin,
		"./cnikit-agent", "./cnikit-bridge")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	set, err := binaries.Ensure(t.Context(), binaries.Options{Log: t.Output()})
	require.NoError(t, err)
	s.cluster, err = cluster.Start(t.Context(), cluster.Options{Binaries: set, APIOnly: true, Log: t.Output()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.cluster.Close(context.WithoutCancel(t.Context()))) })
	s.connect()
	s.await(func() (bool, any) {
		_, err := s.core.Namespaces().Get(t.Context(), metav1.NamespaceSystem, metav1.GetOptions{})
		return err == nil, err
	})
	s.apply("cnikit.yaml")
	s.token = s.kubectl("create", "token", "cnikit", "--namespace=kube-system")
	return s
}

func (s *scene) run(name string, scenario func(*scene)) {
	if s.Failed() { // the API server may be broken
		return
	}
	s.TB.(*testing.T).Run(name, func(t *testing.T) { scenario(s.fresh(t)) })
}

// fresh returns a scene without Nodes and hosts on the same API server.
func (s *scene) fresh(t testing.TB) *scene {
	next := &scene{TB: t, cluster: s.cluster, bin: s.bin, token: s.token, macs: map[int]overlay.MAC{}}
	t.Cleanup(func() { // after the agents have ended
		for _, ns := range next.namespaces {
			require.NoError(t, ns.Remove())
		}
	})

	next.connect()
	require.NoError(t, next.core.Nodes().DeleteCollection(t.Context(), metav1.DeleteOptions{}, metav1.ListOptions{}))

	var err error
	next.underlay, err = cnitest.NewUnderlay(next.namespace(), 1500)
	require.NoError(t, err)
	return next
}

func (s *scene) connect() { s.core = typed.NewForConfigOrDie(s.cluster.Config()) }

func (s *scene) namespace() *cnitest.Namespace {
	ns, err := cnitest.NewNamespace()
	require.NoError(s, err)
	s.namespaces = append(s.namespaces, ns)
	return ns
}

func (s *scene) kubectl(args ...string) string {
	cmd := s.cluster.Kubectl(s.Context(), append(args, "--cache-dir="+s.bin)...)
	cmd.Stderr = s.Output()
	out, err := cmd.Output()
	require.NoError(s, err)
	return string(out)
}

// apply applies a file of the deployment.
func (s *scene) apply(file string) {
	path, err := filepath.Abs(filepath.Join(example, "deploy", file))
	require.NoError(s, err)
	s.kubectl("apply", "--server-side", "--validate=false", "-f", path)
}

// await polls until check succeeds, and fails with the last state otherwise.
func (s *scene) await(check func() (ok bool, state any)) {
	s.Helper()
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		ok, state := check()
		if ok {
			return
		}
		require.Less(s, time.Since(began), patience, "%v", state)
	}
}

func name(number int) string { return fmt.Sprint("node", number) }

// of replaces N by the number of a Node.
func of(number int, patterns ...string) (texts []string) {
	for _, p := range patterns {
		texts = append(texts, strings.ReplaceAll(p, "N", fmt.Sprint(number)))
	}
	return texts
}

// register creates a Node.
func (s *scene) register(number int, addresses, pods []string) {
	n := &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: name(number)}, Spec: corev1.NodeSpec{PodCIDRs: of(number, pods...)},
	}
	n.Status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue}}
	for _, a := range of(number, addresses...) {
		n.Status.Addresses = append(n.Status.Addresses, corev1.NodeAddress{Type: corev1.NodeInternalIP, Address: a})
	}
	n, err := s.core.Nodes().Create(s.Context(), n, metav1.CreateOptions{})
	require.NoError(s, err)
	s.macs[number] = overlay.TunnelMAC(string(n.UID))
}

// join creates dual-stack Nodes.
func (s *scene) join(numbers ...int) {
	for _, n := range numbers {
		s.register(n, []string{address4, address6}, []string{pods4, pods6})
	}
}

func (s *scene) leave(number int) {
	require.NoError(s, s.core.Nodes().Delete(s.Context(), name(number), metav1.DeleteOptions{}))
}

// pair returns the hosts of the Nodes 1 and 2, with pods that reach each other.
func (s *scene) pair(flags ...string) (a, b *host) {
	a, b = s.newHost(1), s.newHost(2)
	for _, h := range []*host{a, b} {
		h.start(flags...)
		h.awaitStatus(well)
		h.addPod()
	}
	a.reach(b)
	return a, b
}

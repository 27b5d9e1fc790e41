package e2e

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/conformance"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const clusterPolicyCases = 30 // of the pinned suite

// TestClusterPolicyConformance runs the conformance suite of ClusterNetworkPolicy. With CNIKIT_SUITE=write it
// writes its section of the document, which it otherwise compares. TestPolicies has a sample.
func TestClusterPolicyConformance(t *testing.T) {
	testenv.Soak(t, "policy")
	requireMachine(t)
	set, err := binaries.EnsureClusterSuite(t.Context(), binaries.Options{Log: t.Output()})
	require.NoError(t, err)
	s := start(t, cluster.Options{
		Nodes: []cluster.NodeOptions{{Name: "node1"}, {Name: "node2"}}, SuiteImages: true, NodeGrace: 5 * time.Minute,
	})
	s.installed(t)
	r := conformance.ClusterRecord{Kubernetes: s.version(t)}
	r.Suite, _ = s.defineClusterPolicies(t)

	dir, err := os.MkdirTemp("", "cnikit-suite-")
	require.NoError(t, err)
	t.Logf("the suite writes to %s/suite.log", dir)
	_, err = os.Stat("/proc/net/sctp")
	sctp := err == nil
	r.Outcomes, err = conformance.RunClusterSuite(t.Context(), s.cluster, set.Path("clustersuite"), sctp, dir)
	require.NoError(t, err)
	assert.Len(t, r.Outcomes, clusterPolicyCases)

	document, err := os.ReadFile(conformanceDocument)
	require.NoError(t, err)
	if os.Getenv("CNIKIT_SUITE") == "write" {
		document = []byte(r.Document(string(document)))
		require.NoError(t, os.WriteFile(conformanceDocument, document, 0o644))
		require.NoError(t, os.WriteFile(clusterPolicyRows, []byte(r.Rows()), 0o644))
	}
	rows, err := os.ReadFile(clusterPolicyRows)
	require.NoError(t, err)
	const outdated = "make soak-policy CONFORMANCE=write writes it"
	assert.Contains(t, string(document), fmt.Sprintf("| %s | %s |", r.Suite, r.Kubernetes), outdated)
	for name, outcome := range r.Outcomes {
		if sctp || !conformance.SendsSCTP(name) {
			assert.Equal(t, conformance.Passed, outcome, name)
		}
		if !conformance.SendsSCTP(name) { // the others depend on the machine
			assert.Contains(t, string(rows), r.Row(name), outdated)
		}
	}
	if !t.Failed() {
		assert.NoError(t, os.RemoveAll(dir))
	}
}

// defineClusterPolicies applies the CRD of the suite, and returns its version and its object.
func (s *suite) defineClusterPolicies(t *testing.T) (string, *unstructured.Unstructured) {
	t.Helper()
	version, file, err := binaries.ClusterPolicyCRD(t.Context())
	require.NoError(t, err)
	crd := objectsIn(t, file)[0]
	s.apply(t, crd)
	await(t, "ClusterNetworkPolicies are served", func() string {
		if _, err := s.resource(clusterPolicy(t, "any", "{}")).List(t.Context(), metav1.ListOptions{}); err != nil {
			return err.Error()
		}
		return ""
	})
	return version, crd
}

// clusterPolicy returns a policy whose spec may have the words CLIENT and SERVER for these pods.
func clusterPolicy(t *testing.T, name, spec string) *unstructured.Unstructured {
	t.Helper()
	const pods = `{pods: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}},
  podSelector: {matchLabels: {role: %s}}}}`
	spec = strings.NewReplacer("CLIENT", fmt.Sprintf(pods, "client"), "SERVER", fmt.Sprintf(pods, "server")).Replace(spec)
	return object(t, fmt.Sprintf(`{apiVersion: policy.networking.k8s.io/v1beta1, kind: ClusterNetworkPolicy,
  metadata: {name: %s}, spec: %s}`, name, spec))
}

// testClusterPolicies is a sample of the suite's scenarios, among them those that the suite only runs with SCTP.
// The CRD arrives and leaves while the agents run.
func (s *suite) testClusterPolicies(t *testing.T) {
	pods := s.runPods(t, "tiers", s.nodes...)
	client, server := pods[0], pods[1]
	kubectl := func(args ...string) string {
		out, err := s.cluster.Kubectl(t.Context(), args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	kubectl("label", "pod", client.name, "role=client")
	kubectl("label", "pod", server.name, "role=server")
	node := kubectl("get", "node", server.node.Name(), "-o", "jsonpath={.status.addresses[0].address}")
	reached := prober(t, client, server, netip.MustParseAddr(node))
	expect := func(what, want string) {
		t.Helper()
		await(t, what, func() string {
			if got := reached(); got != want {
				return fmt.Sprintf("the client reaches %q instead of %q", got, want)
			}
			return ""
		})
	}
	const everything = "v4:80 v4:8080 v6:80 v6:8080 node"
	expect("the CRD is absent", everything)
	_, crd := s.defineClusterPolicies(t)

	const ingress = `{tier: %s, priority: %d, subject: SERVER, ingress: [{action: %s, from: [CLIENT]}]}`
	own := object(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: own, namespace: default},
  spec: {podSelector: {matchLabels: {role: server}}, ingress: [{ports: [{port: 80}]}]}}`)
	s.apply(t, own, clusterPolicy(t, "deny", fmt.Sprintf(ingress, "Admin", 50, "Deny")),
		clusterPolicy(t, "baseline", fmt.Sprintf(ingress, "Baseline", 0, "Deny")))
	expect("Admin overrides the NetworkPolicy", "node")
	s.apply(t, clusterPolicy(t, "first", fmt.Sprintf(ingress, "Admin", 40, "Pass")))
	expect("Pass with a lower priority reaches the NetworkPolicy", "v4:80 v6:80 node")
	s.remove(t, own)
	expect("Baseline holds without a NetworkPolicy", "node")
	s.apply(t, clusterPolicy(t, "first", fmt.Sprintf(ingress, "Admin", 40, "Accept")))
	expect("Accept ends the evaluation", everything)

	s.apply(t, clusterPolicy(t, "egress", `{tier: Admin, priority: 1, subject: CLIENT, egress: [
  {action: Deny, to: [{nodes: {matchLabels: {tiers: denied}}}]},
  {action: Accept, to: [{domainNames: [example.com]}]},
  {action: Accept, to: [SERVER], protocols: [{tcp: {destinationPort: {range: {start: 8000, end: 8100}}}}]},
  {action: Deny, to: [{networks: ["::/0"]}]}]}`))
	expect("networks and a range of ports", "v4:80 v4:8080 v6:8080 node")
	kubectl("label", "node", server.node.Name(), "tiers=denied")
	expect("the label of a node", "v4:80 v4:8080 v6:8080")
	kubectl("label", "node", server.node.Name(), "tiers-")

	s.remove(t, crd)
	expect("the CRD is removed", everything)
}

// prober returns a function that lists the destinations that a client reaches: two ports in both families, and a node.
func prober(t *testing.T, client, server *pod, node netip.Addr) func() string {
	const timeout = 500 * time.Millisecond
	ports := []uint16{80, 8080}
	for _, port := range ports {
		var l net.Listener
		require.NoError(t, server.ns.Do(func() (err error) {
			l, err = net.Listen("tcp", fmt.Sprint(":", port))
			return err
		}))
		t.Cleanup(func() { _ = l.Close() })
		go func() {
			for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
				_ = conn.Close()
			}
		}()
	}
	return func() string {
		reached := make([]string, 2*len(ports)+1)
		var probing sync.WaitGroup
		for i := range 2 * len(ports) {
			family, port := i/len(ports), ports[i%len(ports)]
			probing.Go(func() {
				_ = client.ns.Do(func() error {
					conn, err := net.DialTimeout("tcp", netip.AddrPortFrom(server.ips[family], port).String(), timeout)
					if err != nil {
						return err
					}
					reached[i] = fmt.Sprintf("v%d:%d", 4+2*family, port)
					return conn.Close()
				})
			})
		}
		if _, err := client.ns.Ping(t.Context(), cnitest.Ping{To: node, Timeout: timeout}); err == nil {
			reached[2*len(ports)] = "node"
		}
		probing.Wait()
		return strings.Join(strings.Fields(strings.Join(reached, " ")), " ")
	}
}

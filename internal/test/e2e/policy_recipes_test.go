package e2e

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// testRecipes applies the guide's rules for the API server, webhooks and nodes, with this cluster's addresses.
func (s *suite) testRecipes(t *testing.T) {
	page, err := os.ReadFile("../../../docs/run/network-policy.md")
	require.NoError(t, err)
	_, section, _ := strings.Cut(string(page), "## Allow the API server, webhooks and nodes")
	section, _, _ = strings.Cut(section, "\n## ")
	recipes := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllStringSubmatch(section, -1)
	require.Len(t, recipes, 3)

	p, far := s.runPods(t, "recipes", s.nodes[0])[0], s.nodes[1]
	out, err := s.cluster.Kubectl(t.Context(), "label", "pod", p.name, "role=operator").CombinedOutput()
	require.NoError(t, err, "%s", out)
	for _, port := range []string{":8080", ":9443"} {
		var l net.Listener
		require.NoError(t, p.ns.Do(func() (err error) {
			l, err = net.Listen("tcp", port)
			return err
		}))
		defer l.Close()
	}

	node, err := s.core.Nodes().Get(t.Context(), far.Name(), metav1.GetOptions{})
	require.NoError(t, err)
	service, err := s.core.Services(metav1.NamespaceDefault).Get(t.Context(), "kubernetes", metav1.GetOptions{})
	require.NoError(t, err)
	host, port := s.cluster.APIServer()
	nodeIP := node.Status.Addresses[0].Address
	ours := strings.NewReplacer("192.0.2.10/32", host+"/32", "6443", strconv.Itoa(port), "192.0.2.0/24", nodeIP+"/32",
		"10.244.2.0", netip.MustParsePrefix(node.Spec.PodCIDR).Addr().String(), "\n", "\n  ")

	fromPod := func(host, port string) bool {
		return p.ns.Do(func() error {
			conn, err := net.DialTimeout("tcp", net.JoinHostPort(host, port), time.Second)
			if err != nil {
				return err
			}
			return conn.Close()
		}) == nil
	}
	fromNode := func(port int) bool {
		return shellOn(t, far, fmt.Sprintf("timeout 1 bash -c ': </dev/tcp/%v/%d' || echo no", p.ips[0], port)) == ""
	}

	type reach struct{ apiServer, webhook, toNode, fromNode bool }
	for i, want := range []reach{{apiServer: true}, {webhook: true}, {toNode: true, fromNode: true}} {
		policy := object(t, `apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: recipe, namespace: default}
spec:
  podSelector: {matchLabels: {role: operator}}
  policyTypes: [Ingress, Egress]
  `+ours.Replace(recipes[i][1]))
		s.apply(t, policy)
		await(t, fmt.Sprintf("only %+v", want), func() string {
			got := reach{fromPod(service.Spec.ClusterIP, "443"), fromNode(9443), fromPod(nodeIP, "10250"), fromNode(8080)}
			if got != want {
				return fmt.Sprintf("%+v", got)
			}
			return ""
		})
		s.remove(t, policy)
	}
}

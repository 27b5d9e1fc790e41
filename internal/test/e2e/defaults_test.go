package e2e

import (
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// testKindSysctls checks Services and policies between pods of the node with kind's sysctls. Both need netfilter on
// the bridge, and the agent must not get it by changing the host's settings.
func (s *suite) testKindSysctls(t *testing.T) {
	n := s.nodes[1]
	server := s.runPods(t, "backend", n)[0]
	client := s.runPods(t, "client", n)[0]
	var listener net.Listener
	require.NoError(t, server.ns.Do(func() (err error) {
		listener, err = net.Listen("tcp", ":80")
		return err
	}))
	defer listener.Close()
	out, err := s.cluster.Kubectl(t.Context(), "label", "pod", server.name, "app=backend").CombinedOutput()
	require.NoError(t, err, "%s", out)
	service := object(t, `{apiVersion: v1, kind: Service, metadata: {name: backend, namespace: default},
  spec: {selector: {app: backend}, ports: [{port: 80}]}}`)
	s.apply(t, service)
	defer s.remove(t, service)
	created, err := s.core.Services(user).Get(t.Context(), "backend", metav1.GetOptions{})
	require.NoError(t, err)
	addresses := []string{created.Spec.ClusterIP, server.ips[0].String(), server.ips[1].String()}
	awaitConnections(t, client, addresses, true)

	policy := object(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: backend, namespace: default}, spec: {podSelector: {matchLabels: {app: backend}}}}`)
	s.apply(t, policy)
	defer s.remove(t, policy)
	awaitConnections(t, client, addresses, false)

	s.inAgent(t, n, "check")
	require.Equal(t, "1\n1\n0\n0\n", shellOn(t, n, "sysctl -n net.ipv4.conf.all.rp_filter net.ipv4.conf.eth0.rp_filter "+
		"net.bridge.bridge-nf-call-iptables net.bridge.bridge-nf-call-ip6tables"))
}

// awaitConnections waits until a pod can, or cannot, connect to port 80 of each address.
func awaitConnections(t *testing.T, from *pod, addresses []string, want bool) {
	t.Helper()
	for _, address := range addresses {
		await(t, fmt.Sprintf("%s reaches %s: %t", from.name, address, want), func() string {
			err := from.ns.Do(func() error {
				conn, err := net.DialTimeout("tcp", net.JoinHostPort(address, "80"), 500*time.Millisecond)
				if err != nil {
					return err
				}
				return conn.Close()
			})
			if (err == nil) != want {
				return fmt.Sprint("the error is ", err)
			}
			return ""
		})
	}
}

// testBrokenUpgrade rolls out a wrong port of the API server. TestProcedures does the same with "make deploy", which
// takes minutes to give up.
func (s *suite) testBrokenUpgrade(t *testing.T) {
	s.installed(t)
	o := s.newOperator(t, root)
	// Kubernetes would replace all agents at once that have not been ready for minReadySeconds.
	o.shell(t, "kubectl -n kube-system rollout status daemonset cnikit")
	o.shell(t, "kubectl -n kube-system set env daemonset/cnikit KUBERNETES_SERVICE_PORT=1")
	await(t, "an agent has started from its stored topology", func() string {
		agents := o.shell(t, "kubectl -n kube-system get pods -l "+agentLabel+` -o jsonpath='{range .items[*]}`+
			`port={.spec.containers[0].env[?(@.name=="KUBERNETES_SERVICE_PORT")].value} `+
			`started={.status.containerStatuses[0].started};{end}'`)
		if !strings.Contains(agents, "port=1 started=true") {
			return "agents: " + agents
		}
		return ""
	})
	s.asks(t, s.nodes[1:]...) // it takes at least one period of the readiness probe
	s.requireStoppedAtOneNode(t)
	s.installed(t)
}

// requireStoppedAtOneNode also checks that the Nodes stay Ready, because they would otherwise lose their pods.
func (s *suite) requireStoppedAtOneNode(t *testing.T) {
	t.Helper()
	ds, err := s.apps.DaemonSets(namespace).Get(t.Context(), daemonSet, metav1.GetOptions{})
	require.NoError(t, err)
	require.EqualValues(t, 1, ds.Status.UpdatedNumberScheduled)
	require.EqualValues(t, len(s.nodes)-1, ds.Status.NumberReady)
	for _, n := range s.nodes {
		s.requireNotFalse(t, n)
	}
}

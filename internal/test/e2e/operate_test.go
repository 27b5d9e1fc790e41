package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/image"
)

// TestOperations deploys the kustomize base with its components, and uses the agent's commands in
// its pod, on both versions of containerd.
func TestOperations(t *testing.T) {
	requireMachine(t)
	s := start(t, cluster.Options{Nodes: nodes()[:2]})
	s.kustomize(t, "advertise", "events", "node-condition", "monitoring", "gc", "gc-containerd",
		"namespaces", "policy-publish")
	pods := s.runPods(t, "steady", s.nodes...)
	for i, p := range pods {
		n, other := p.node, pods[1-i].node
		t.Run("commands/"+n.Name(), func(t *testing.T) {
			o := s.newOperator(t, root)
			o.vars["NODE"] = n.Name()
			out := o.retry(t, "commands")
			require.Regexp(t, `node\d .* tunnel `, out)
			require.Contains(t, out, "nothing to do")
			require.NotContains(t, out, "shared mount")
		})
		t.Run("GC and CHECK/"+n.Name(), func(t *testing.T) { s.testSweep(t, p) })
		t.Run("sysctls and MTU without privileges/"+n.Name(), func(t *testing.T) {
			shellOn(t, n, "echo 0 >/proc/sys/net/ipv4/ip_forward; ip link set eth0 mtu 1400")
			awaitMTU(t, p, 1350)
			awaitLimitedRoutes(t, other, len(p.ips))
			shellOn(t, n, "ip link set eth0 mtu 1500")
			awaitMTU(t, p, podMTU)
			awaitLimitedRoutes(t, other, 0)
			await(t, "forwarding is on", func() string {
				return strings.TrimPrefix(shellOn(t, n, "cat /proc/sys/net/ipv4/ip_forward"), "1\n")
			})
		})
		t.Run("multi-platform image/"+n.Name(), func(t *testing.T) { s.testPlatforms(t, n) })
	}
	requireAllPairs(t, pods...)
}

// awaitLimitedRoutes waits until an advertised MTU has reached a node.
func awaitLimitedRoutes(t *testing.T, n *cluster.Node, want int) {
	t.Helper()
	await(t, fmt.Sprint(want, " routes have a lower MTU"), func() string {
		if routes := shellOn(t, n,
			"ip route show proto 155; ip -6 route show proto 155"); strings.Count(routes, " mtu ") != want {
			return "routes: " + routes
		}
		return ""
	})
}

// kustomize applies a user's kustomization.
func (s *suite) kustomize(t *testing.T, components ...string) {
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(filepath.Join(dir, "deploy"), os.DirFS(deploy)))
	host, port := s.cluster.APIServer()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "kustomization.yaml"), fmt.Appendf(nil, `resources: [deploy]
components: [deploy/components/%s]
patches:
  - target: {kind: DaemonSet}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: KUBERNETES_SERVICE_HOST, value: %q}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: KUBERNETES_SERVICE_PORT, value: "%d"}}
`, strings.Join(components, ", deploy/components/"), host, port), 0o600))
	out, err := s.cluster.Kubectl(t.Context(), "apply", "-k", dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	s.settled(t)
}

// inAgent repeats a command in the agent's pod until it succeeds, and returns its output.
func (s *suite) inAgent(t *testing.T, n *cluster.Node, args ...string) string {
	t.Helper()
	agents, err := s.core.Pods(namespace).List(t.Context(), metav1.ListOptions{
		LabelSelector: "app.kubernetes.io/name=" + daemonSet, FieldSelector: "spec.nodeName=" + n.Name(),
	})
	require.NoError(t, err)
	require.Len(t, agents.Items, 1)
	var out []byte
	await(t, args[0]+" succeeds", func() string {
		out, err = s.cluster.Kubectl(t.Context(),
			append([]string{"-n", namespace, "exec", agents.Items[0].Name, "-c", "agent", "--", "cnikit-agent"},
				args...)...).CombinedOutput()
		if err != nil {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})
	return string(out)
}

func shellOn(t *testing.T, n *cluster.Node, script string) string {
	t.Helper()
	out, err := n.Command(t.Context(), "sh", "-ec", script).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

// testSweep frees a forgotten lease by the list of containerd, and by its cache.
func (s *suite) testSweep(t *testing.T, p *pod) {
	const dir = "/var/lib/cni/networks/cnikit/"
	lost := p.ips[0].Next().String()
	for _, source := range []string{"/run/containerd/containerd.sock", ""} {
		shellOn(t, p.node, `printf 'lost\r\neth0' >`+dir+lost)
		out := s.inAgent(t, p.node, "gc", "-check", "-gc-grace=0s", "-cri-socket="+source)
		require.Contains(t, out, "deleted: lost/eth0 with "+lost)
		require.Regexp(t, `passed: \w+/eth0 of pod `+p.name, out)
		require.NoFileExists(t, p.node.Path(dir+lost))
		require.FileExists(t, p.node.Path(dir+p.ips[0].String()))
	}
}

// testPlatforms checks that containerd takes the files of its own platform.
func (s *suite) testPlatforms(t *testing.T, n *cluster.Node) {
	var images []image.Image
	for _, arch := range []string{"mips", runtime.GOARCH, "mips64"} {
		images = append(images, image.Image{
			Ref: "localhost/multi:1", Architecture: arch, Files: []image.File{{Path: "/arch", Content: []byte(arch)}},
		})
	}
	content, err := os.ReadFile(imageFile(t, images...))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(n.Path("/var/lib/multi.tar"), content, 0o600))
	require.Equal(t, runtime.GOARCH, shellOn(t, n, fmt.Sprintf(`cd /var/lib; mkdir multi
		said=$(%[1]s images import multi.tar 2>&1 && %[1]s images mount localhost/multi:1 /var/lib/multi 2>&1) || echo "$said"
		cat multi/arch`, s.programs.Path("containerd-"+n.Containerd()+"/ctr"))))
}

package e2e

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	batchv1 "k8s.io/client-go/kubernetes/typed/batch/v1"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/image"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// generated is the author of a network from cnikit-init, in the project's folder.
type generated struct{ *operator }

// TestGeneratedNetwork follows the README of a generated network, and edits nothing. The first node needs the network's
// loopback plugin.
func TestGeneratedNetwork(t *testing.T) {
	testenv.Soak(t, "generated")
	requireMachine(t)
	project := generateProject(t, "network", "mynet")
	s := startWithoutImage(t, cluster.Options{
		Nodes: []cluster.NodeOptions{{Name: "node1", Containerd: cluster.Containerd16, Minimal: true}, {Name: "node2"}},
		Proxy: cluster.ProxyNFTables, DNS: true, DualStack: true, NodeGrace: time.Minute,
		Images:  []string{assembleImage(t, project), buildKnock(t)},
		Plugins: []string{"mynet-portmap-ptp"}, // containerd 1.6 finds only recorded plugins
	})
	g := generated{s.newOperator(t, project)}
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"deploy", g.testDeploy}, {"pods", g.testPods}, {"host port", g.testHostPort}, {"policy", g.testPolicy},
		{"kubectl cnikit", g.testKubectl}, {"a node is cut off", g.testCutOff},
		{"early uninstall", g.testEarlyUninstall}, {"uninstall", g.testUninstall},
	} {
		if !t.Run(step.name, step.run) {
			break // the next steps would fail for the same reason
		}
	}
}

// generateProject returns the folder of a new project, after all of "make image" but Docker's part.
func generateProject(t *testing.T, kind, name string) string {
	project := filepath.Join(t.TempDir(), name)
	author := &operator{dir: root, tools: t.TempDir(), vars: map[string]string{"PROJECT": project}}
	author.shell(t, `go run ./examples/cnikit-init `+kind+` example.com/acme/`+name+` "$PROJECT"
		umask 077; make -C "$PROJECT" image DOCKER=true`)
	return project
}

// assembleImage returns the file of the image that the project's Dockerfile describes.
func assembleImage(t *testing.T, project string) string { return assembleTag(t, project, "dev") }

func assembleTag(t *testing.T, project, tag string) string {
	dockerfile, err := os.ReadFile(filepath.Join(project, "Dockerfile"))
	require.NoError(t, err)
	_, steps, _ := strings.Cut(string(dockerfile), "FROM scratch\n")
	name := filepath.Base(project)
	inImage := "/bin/" + name
	copyStep := regexp.MustCompile(`COPY (\S+) (\S+)\n`)
	require.Equal(t, fmt.Sprintf("ENV PATH=/bin\nENTRYPOINT [%q]\n", inImage), copyStep.ReplaceAllString(steps, ""))

	var files []image.File
	for _, step := range copyStep.FindAllStringSubmatch(steps, -1) {
		program := filepath.Join(project, step[1])
		info, err := os.Stat(program)
		require.NoError(t, err)
		files = append(files, image.File{Path: step[2], From: program, Mode: info.Mode().Perm()})
	}

	return imageFile(t, image.Image{
		Ref: "localhost/" + name + ":" + tag, Env: []string{"PATH=/bin"}, Entrypoint: []string{inImage},
		Files: files,
	})
}

func (g generated) testDeploy(t *testing.T) {
	for _, n := range g.nodes {
		g.awaitNotReady(t, n.Name(), "cni plugin not initialized")
	}
	t.Log(g.shell(t, "make deploy"))
	for _, n := range g.nodes {
		g.awaitReady(t, n.Name())
		require.FileExists(t, n.Path("/etc/cni/net.d/10-mynet.conflist"))
		require.NotContains(t, shellOn(t, n, "ls /opt/cni/bin"), "cnikit-")
	}
	log := g.shell(t, "kubectl -n kube-system logs -l app.kubernetes.io/name=mynet --tail=-1")
	require.NotContains(t, log, "forbidden")
}

// runPair runs a pod on each node, and checks that they talk.
func (g generated) runPair(t *testing.T, prefix string) []*pod {
	pods := g.runPods(t, prefix, g.nodes...)
	for _, p := range pods {
		p.mtu = 1500 // there is no tunnel
	}
	requireAllPairs(t, pods...)
	return pods
}

func (g generated) testPods(t *testing.T) {
	pods := g.runPair(t, "talk")
	requireUntouched(t, pods[0], pods[1], func() {
		g.shell(t, "kubectl -n kube-system rollout restart daemonset mynet; make deploy")
	})
}

func (g generated) testHostPort(t *testing.T) {
	const port = 7001
	spec := podSpec(g.nodes[0].Name())
	spec.Containers[0].Ports = []core.ContainerPort{{ContainerPort: port, HostPort: port}}
	_, err := g.core.Pods(user).Create(t.Context(), &core.Pod{ObjectMeta: metav1.ObjectMeta{Name: "port"}, Spec: spec},
		metav1.CreateOptions{})
	require.NoError(t, err)
	defer g.deletePods(t, "port")
	var listener net.Listener
	require.NoError(t, g.awaitPod(t, "port").ns.Do(func() (err error) {
		listener, err = net.Listen("tcp4", fmt.Sprint(":", port))
		return err
	}))
	defer listener.Close()
	require.NoError(t, g.nodes[1].Namespace().Do(func() error {
		conn, err := net.DialTimeout("tcp4", netip.AddrPortFrom(g.nodes[0].Addr(), port).String(), patience)
		if err != nil {
			return err
		}
		return conn.Close()
	}))
}

// testPolicy starts pods whose first act is a request.
func (g generated) testPolicy(t *testing.T) {
	g.apply(t, object(t, `{apiVersion: v1, kind: Namespace, metadata: {name: open}}`),
		object(t, `{apiVersion: v1, kind: Namespace, metadata: {name: closed}}`),
		object(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny-all, namespace: closed},
  spec: {podSelector: {}, policyTypes: [Ingress, Egress]}}`))
	g.shell(t, "for n in open closed; do kubectl -n $n wait --for=create --timeout=3m serviceaccount/default; done")
	jobs, err := batchv1.NewForConfig(g.cluster.Config())
	require.NoError(t, err)
	k := &knocks{suite: g.suite, jobs: jobs, heard: map[string]int{}}
	k.listen(t, g.runPods(t, "server", g.nodes[0])[0])
	k.testStarts(t)
	require.Zero(t, k.count(closed), "requests have passed the policy deny-all")
}

// testKubectl runs unprivileged pods from the network's image.
func (g generated) testKubectl(t *testing.T) {
	g.shell(t, "kubectl -n kube-system rollout status deployment coredns --timeout=3m")
	for _, command := range []string{"status", "test"} {
		t.Log(g.shell(t, "CGO_ENABLED=0 go tool kubectl-cnikit "+command+" -l app.kubernetes.io/name=mynet"))
	}
}

// testCutOff drops the packets of other nodes' pods, as a cloud does. No agent can see that.
func (g generated) testCutOff(t *testing.T) {
	undo := dropBefore(t, g.nodes[1], "ip daddr 10.244.0.0/16 meta l4proto tcp")
	defer undo()

	out, err := g.execute(t, "make deploy")
	require.Error(t, err, out)
	require.Regexp(t, "(?s)kubectl-cnikit test.*node2.*Error 2", out)
}

// testEarlyUninstall forgets the drain, and cancels.
func (g generated) testEarlyUninstall(t *testing.T) {
	pods := g.runPair(t, "early")
	requireUntouched(t, pods[0], pods[1], func() {
		for range 2 { // the command may be repeated
			g.shell(t, "make -n uninstall | grep patch | sh")
		}
		await(t, "an uninstaller refuses", func() string {
			out, _ := g.execute(t, `kubectl -n kube-system get pods -l app.kubernetes.io/name=mynet \
				-o jsonpath='{..initContainerStatuses..message}'`)
			if !strings.Contains(out, "delete the pods and try again") {
				return "their messages: " + out
			}
			return ""
		})
		g.shell(t, "make deploy")
	})
	g.runPair(t, "late")
}

func (g generated) testUninstall(t *testing.T) {
	readme, err := os.ReadFile(filepath.Join(g.dir, "README.md"))
	require.NoError(t, err)
	t.Log(g.shell(t, find(t, "(?s)## Uninstall\n.*?```sh\n(.*?)```", string(readme))))
	for _, n := range g.nodes {
		await(t, n.Name()+" is as it was", func() string {
			return ofNetwork(g.bare[n]).Diff(ofNetwork(ground(t, n)))
		})
		require.Empty(t, shellOn(t, n, "ls -A /run/mynet"))
		g.awaitNotReady(t, n.Name(), "cni plugin not initialized")
	}
	require.NotContains(t, g.shell(t,
		"kubectl get -A -o yaml nodes,pods,daemonsets,serviceaccounts,clusterroles,clusterrolebindings |"+
			"grep -v localhost/mynet"), "mynet") // a Node lists its images
}

// ofNetwork omits the rules of kube-proxy, which follow the Services, and the anycast routes that the kernel has while
// it forwards IPv6.
func ofNetwork(state cnitest.State) cnitest.State {
	others := regexp.MustCompile(`kube-proxy|^route ipv6 .* type 4 table 255 proto 2$`)
	return slices.DeleteFunc(slices.Clone(state), others.MatchString)
}

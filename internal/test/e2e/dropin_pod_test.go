package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const nodeKubeconfig = "/opt/cni/bin/.mine.kubeconfig"

// meshAuthor follows docs/sdk/write-a-plugin.md#read-the-pod.
type meshAuthor struct{ *pluginAuthor }

// guideStep returns the first commands in a section of that guide.
func guideStep(t *testing.T, section string) string {
	return find(t, "(?s)## "+section+"\n.*?```sh\n(.*?)```", fileText(t, root, "docs/sdk/write-a-plugin.md"))
}

// startWithMesh starts a cluster that has the mesh's image.
func startWithMesh(t *testing.T) meshAuthor {
	testenv.Soak(t, "dropin")
	requireMachine(t)
	project := generateProject(t, "plugin", "mine")
	(&operator{dir: project, tools: t.TempDir()}).shell(t, guideStep(t, "With the API")+"make image DOCKER=true")

	s := startWithoutImage(t, cluster.Options{
		Nodes: nodes()[1:], Proxy: cluster.ProxyNFTables, DualStack: true, NodeGrace: time.Minute,
		Images: []string{imageOf(t, root), assembleImage(t, project)}, Plugins: []string{"mine"},
	})
	a := meshAuthor{&pluginAuthor{operator: s.newOperator(t, project)}}
	a.vars["IMAGE"] = "localhost/mine:dev"
	require.NoError(t, os.Symlink("/bin/true", filepath.Join(a.tools, "docker"))) // the nodes have the image
	a.installed(t)
	return a
}

func TestDropInReadsThePod(t *testing.T) {
	a := startWithMesh(t)
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"first release without a rule", a.testFirstReleaseWithoutRule}, {"deploy", a.testSelection},
		{"bad upgrades", a.testBadUpgrades}, {"token", a.testToken}, {"API server down", a.testAPIDown},
		{"without the installer", a.testWithoutInstaller}, {"annotations", a.testAnnotations},
		{"expiry", a.testExpiry}, {"uninstall", a.testUninstallCredentials},
	} {
		if !t.Run(step.name, step.run) {
			break // the next steps would fail for the same reason
		}
	}
}

func podWithProxy(name, node string) *core.Pod {
	proxyUser := int64(1337)
	spec := podSpec(node)
	spec.Containers[0].Name = "proxy"
	spec.Containers[0].SecurityContext = &core.SecurityContext{RunAsUser: &proxyUser}
	return &core.Pod{
		TypeMeta:   metav1.TypeMeta{APIVersion: "v1", Kind: "Pod"},
		ObjectMeta: metav1.ObjectMeta{Name: name, Annotations: map[string]string{"example.com/tier": "gold"}},
		Spec:       spec,
	}
}

func (a meshAuthor) runWithProxy(t *testing.T, n *cluster.Node) *pod {
	a.started++
	name := fmt.Sprint("meshed", a.started)
	a.createWithProxy(t, name, n)
	return a.awaitPod(t, name)
}

func (a meshAuthor) createWithProxy(t *testing.T, name string, n *cluster.Node) {
	_, err := a.core.Pods(user).Create(t.Context(), podWithProxy(name, n.Name()), metav1.CreateOptions{})
	require.NoError(t, err)
	t.Cleanup(func() { a.deletePods(t, name) })
}

// connectThroughProxy connects to a closed port of the pod, while only the proxy's port is open.
func connectThroughProxy(t *testing.T, p *pod) error {
	var proxy net.Listener
	require.NoError(t, p.ns.Do(func() (err error) {
		proxy, err = net.Listen("tcp4", ":15001")
		return err
	}))
	defer proxy.Close()

	return p.node.Namespace().Do(func() error {
		conn, err := net.DialTimeout("tcp4", netip.AddrPortFrom(p.ips[0], 80).String(), patience)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

// requireSelection checks that of two new pods on each node, only the one with a proxy is changed.
func (a meshAuthor) requireSelection(t *testing.T, nodes ...*cluster.Node) {
	t.Helper()
	for _, n := range nodes {
		require.NoError(t, connectThroughProxy(t, a.runWithProxy(t, n)))
		plain := a.runPods(t, fmt.Sprint("plain", a.started), n)[0]
		require.ErrorIs(t, connectThroughProxy(t, plain), syscall.ECONNREFUSED)
	}
}

func (a meshAuthor) requireNoRBAC(t *testing.T) {
	const kinds = "serviceaccounts,roles,rolebindings,clusterroles,clusterrolebindings"
	require.NotContains(t, a.shell(t, "kubectl get -A -o name "+kinds), "/mine")
}

// failingDeploy returns a script that succeeds if make deploy fails with the cause.
func failingDeploy(cause string) string {
	return `if make deploy TIMEOUT=30 >out 2>&1; then exit 1; fi; cat out; grep '` + cause + `' out`
}

func (a meshAuthor) testFirstReleaseWithoutRule(t *testing.T) {
	a.edit(t, "mine.yaml", "[pods, namespaces]", "[pods]")
	a.requirePodsDuring(t, failingDeploy(`cannot get resource .*namespaces`), func() {}, kernelDefault)
	t.Log(fileText(t, a.dir, "out"))

	require.Empty(t, shellOn(t, a.nodes[0], "find /etc/cni/net.d /opt/cni/bin -name '*mine*'"))
	a.requireNoRBAC(t)
}

func (a meshAuthor) testSelection(t *testing.T) {
	a.shell(t, "kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
	t.Log(a.shell(t, guideStep(t, "Deploy and uninstall")))
	require.Contains(t, lastAdd(t, a.nodes[0], "mine-test-").Args, "K8S_POD_NAMESPACE=default")
	a.shell(t, "kubectl label namespace default pod-security.kubernetes.io/enforce-")
	a.requireSelection(t, a.nodes...)

	a.shell(t, "kubectl label namespace default example.com/mesh-")
	require.ErrorIs(t, connectThroughProxy(t, a.runWithProxy(t, a.nodes[0])), syscall.ECONNREFUSED)
	a.shell(t, "kubectl label namespace default example.com/mesh=enabled")
}

func (a meshAuthor) testBadUpgrades(t *testing.T) {
	t.Run("without a rule", func(t *testing.T) {
		a.edit(t, "mine.yaml", "[pods, namespaces]", "[pods]")
		a.requireFailure(t, "make deploy", `(?s)namespaces.*lacks RBAC permissions`)
	})
	t.Run("the test pod is selected", func(t *testing.T) {
		a.edit(t, "test-pod.yaml", "1337", "0")
		a.requireFailure(t, "make deploy TIMEOUT=30", `(?s)needs its own user.*does not start on node2`)
	})
	t.Run("a rollback restores the rules", func(t *testing.T) {
		a.edit(t, "mine.yaml", "[pods, namespaces]", "[pods, namespaces, nodes]")
		a.edit(t, "mine.yaml", "serviceAccountName: mine-installer", "serviceAccountName: default")
		a.requirePodsDuring(t, failingDeploy(`cannot create resource .*serviceaccounts/token`), func() {}, kernelDefault)
		t.Log(fileText(t, a.dir, "out"))
		require.NotContains(t, a.shell(t, "kubectl get clusterrole mine-reader -o jsonpath={.rules}"), "nodes")
	})
	a.requireSelection(t, a.nodes...)
}

// kubectlOn runs kubectl with a kubeconfig of the node, and returns its output even after a failure.
func (a meshAuthor) kubectlOn(t *testing.T, n *cluster.Node, kubeconfig, args string) string {
	kubectl := a.programs.Path("kube/kubectl")
	return shellOn(t, n, kubectl+" --cache-dir /run/kube --kubeconfig "+kubeconfig+" "+args+" || true")
}

// awaitRejected waits until the API server rejects the token in a kubeconfig of the node.
func (a meshAuthor) awaitRejected(t *testing.T, n *cluster.Node, kubeconfig string) {
	await(t, "the token is rejected", func() string {
		out := a.kubectlOn(t, n, kubeconfig, "get --raw /api/v1/namespaces/default")
		if strings.Contains(out, "Unauthorized") {
			return ""
		}
		time.Sleep(time.Second)
		return "kubectl prints: " + out
	})
}

func (a meshAuthor) testToken(t *testing.T) {
	n := a.nodes[0]
	require.Equal(t, "600\n", shellOn(t, n, "stat -c %a "+nodeKubeconfig))
	require.Contains(t, a.kubectlOn(t, n, nodeKubeconfig, "get namespace default"), "Active")
	for _, args := range []string{"get pods", "get secret any", "-n kube-system create token mine-reader"} {
		require.Contains(t, a.kubectlOn(t, n, nodeKubeconfig, args), "forbidden", args)
	}

	token := find(t, `"token": "(.*)"`, shellOn(t, n, "cat "+nodeKubeconfig))
	require.NotContains(t, shellOn(t, n, "cat /etc/cni/net.d/*/*.conf"), token)
	require.NotContains(t, a.shell(t, "kubectl -n kube-system logs -l app.kubernetes.io/name=mine --tail=-1"), token)

	shellOn(t, n, "cp "+nodeKubeconfig+" /run/revoked")
	a.shell(t, guideStep(t, "The credentials"))
	a.awaitRejected(t, n, "/run/revoked")
	a.requireSelection(t, a.nodes...)
}

// lastAdd returns the plugin's last successful ADD for a pod whose name starts with the prefix.
func lastAdd(t *testing.T, n *cluster.Node, prefix string) cluster.Call {
	calls, err := n.Calls(t.Context())
	require.NoError(t, err)
	calls = slices.DeleteFunc(calls, func(c cluster.Call) bool {
		isAdd := c.Plugin == "mine" && c.Command == "ADD" && c.ExitCode == 0
		return !isAdd || !strings.Contains(c.Args, "K8S_POD_NAME="+prefix)
	})
	require.NotEmpty(t, calls, prefix)
	return calls[len(calls)-1]
}

// replay executes the installed plugin as in a recorded call.
func replay(t *testing.T, n *cluster.Node, call cluster.Call) (string, error) {
	plugin := n.Command(t.Context(), "/opt/cni/bin/"+call.Plugin)
	plugin.Stdin = bytes.NewReader(call.Config)
	for key, value := range call.Env {
		plugin.Env = append(plugin.Env, key+"="+value)
	}

	out, err := plugin.CombinedOutput()
	return string(out), err
}

// testAPIDown uses a static pod, which the kubelet can delete without the API server.
func (a meshAuthor) testAPIDown(t *testing.T) {
	n := a.nodes[0]
	manifest, err := json.Marshal(podWithProxy("static", ""))
	require.NoError(t, err)
	file := n.Path("/etc/kubernetes/manifests/static.json")
	require.NoError(t, os.WriteFile(file, manifest, 0o600))
	a.shell(t, "for what in create condition=Ready; do kubectl wait pod static-node2 --for=$what --timeout=3m; done")

	add := lastAdd(t, n, "static")
	require.Contains(t, shellOn(t, n, "nsenter --net="+add.NetNS+" nft list ruleset"), "redirect to :15001")

	require.NoError(t, a.cluster.SignalAPIServer(syscall.SIGSTOP))
	defer func() { require.NoError(t, a.cluster.SignalAPIServer(syscall.SIGCONT)) }()
	began := time.Now()
	out, err := replay(t, n, add)
	t.Logf("after %v: %s", time.Since(began), out)
	require.Error(t, err)
	require.Regexp(t, `"code": ?11,.*(deadline exceeded|timeout)`, out)

	add.Env["CNI_ARGS"] = strings.Replace(add.Args, "=default", "=kube-system", 1)
	out, err = replay(t, n, add)
	require.NoError(t, err, out)

	require.NoError(t, os.Remove(file))
	await(t, "the static pod has released its IPs", func() string {
		return shellOn(t, n, "grep -ls "+add.ContainerID+" /var/lib/cni/networks/*/10.* || true")
	})
}

func (a meshAuthor) testWithoutInstaller(t *testing.T) {
	steady := a.runWithProxy(t, a.nodes[0])
	const selectNodes = `kubectl -n kube-system patch daemonset mine -p 'spec: {template: {spec: {nodeSelector: %s}}}'`
	a.shell(t, fmt.Sprintf(selectNodes, "{absent: label}"))
	defer a.shell(t, fmt.Sprintf(selectNodes, "{absent: null}"))
	a.shell(t, "kubectl -n kube-system wait pods -l app.kubernetes.io/name=mine --for=delete --timeout=3m")
	time.Sleep(75 * time.Second) // the API server accepts the token of a deleted pod for up to a minute
	a.requireSelection(t, a.nodes...)

	require.NoError(t, steady.node.Reboot(t.Context()))
	a.awaitSandbox(t, steady)
	require.NoError(t, connectThroughProxy(t, a.awaitPod(t, steady.name)))
	a.requireSelection(t, steady.node)
}

func (a meshAuthor) testAnnotations(t *testing.T) {
	capability := find(t, "```json\n(.*)\n", fileText(t, root, "docs/sdk/write-a-plugin.md"))
	a.edit(t, "mine.yaml", `"port"`, capability+`, "port"`)
	a.shell(t, "make deploy")

	p := a.runWithProxy(t, a.nodes[0])
	add := lastAdd(t, p.node, p.name)
	args, err := cni.ParseArgs(add.Args)
	require.NoError(t, err)

	got := (&cni.Request[any]{Args: args, RawConfig: add.Config}).Pod()
	require.Equal(t, []string{user, p.name, p.uid, "gold"},
		[]string{got.Namespace, got.Name, got.UID, got.Annotations["example.com/tier"]})
}

// testExpiry outlasts the shortest token that Kubernetes grants, with one node running and one off.
func (a meshAuthor) testExpiry(t *testing.T) {
	running, off := a.nodes[0], a.nodes[1]
	a.edit(t, "mine.yaml", "- -config", "- -token-lifetime=10m\n            - -config")
	a.shell(t, "make deploy")
	steady := a.runWithProxy(t, off)
	for _, n := range a.nodes {
		first := shellOn(t, n, "cat "+nodeKubeconfig)
		require.NoError(t, os.WriteFile(running.Path("/opt/cni/bin/first-"+n.Name()), []byte(first), 0o600))
	}
	require.NoError(t, off.Kill(t.Context()))

	time.Sleep(11 * time.Minute) // the API server allows a minute more
	for _, n := range a.nodes {
		a.awaitRejected(t, running, "/opt/cni/bin/first-"+n.Name())
	}
	a.requirePods(t, a.nodes[:1], kernelDefault) // at the first attempt
	a.requireSelection(t, running)

	require.NoError(t, off.Boot(t.Context()))
	a.awaitSandbox(t, steady)
	require.NoError(t, connectThroughProxy(t, a.awaitPod(t, steady.name)))
}

func (a meshAuthor) testUninstallCredentials(t *testing.T) {
	a.testUninstall(t)
	a.requireNoRBAC(t)
	for _, n := range a.nodes {
		require.NoFileExists(t, n.Path(nodeKubeconfig))
	}
}

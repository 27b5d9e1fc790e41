package e2e

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestExtensions registers examples/datapath-extension by its resource, with the rights of the component.
func TestExtensions(t *testing.T) {
	require.Equal(t, objectsIn(t, root+"/datapath/extension/kube/manifests.yaml"),
		manifest(t, "components/extensions/manifests.yaml"))
	requireMachine(t)
	program := buildExtension(t)
	s := start(t, cluster.Options{Nodes: nodes()[1:2], NodeGrace: time.Minute})
	n := s.nodes[0]
	shellOn(t, n, "while umount /sys/fs/bpf; do :; done")
	s.kustomize(t, "extensions")
	web := s.runPods(t, "web", n)[0]
	require.Contains(t, s.inAgent(t, n, "status"), "is not in a bpf file system")
	shellOn(t, n, "mount -t bpf bpf /sys/fs/bpf")
	s.restartAgents(t)

	resource := &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": "cnikit.io/v1alpha1", "kind": "DatapathExtension",
		"metadata": map[string]any{"name": "ports.example.com"},
		"spec":     map[string]any{"attachmentPolicy": "Always", "link": true, "timeoutSeconds": 60},
	}}
	s.apply(t, resource)
	require.NoError(t, os.WriteFile(n.Path("/opt/cni/bin/extension"), program, 0o700))
	// Like a pod of the extension, the process sees the bpffs at the agent's path.
	extension := n.Command(t.Context(), "unshare", "--mount", "sh", "-ec", `
		mount -t tmpfs tmpfs /mnt; cd /mnt; mkdir -p host/bpf run proc sys; cp /opt/cni/bin/extension .
		for dir in run proc sys; do mount --rbind /$dir $dir; done; mount --bind /sys/fs/bpf host/bpf
		exec unshare --root=. /extension -socket /run/cnikit/extensions/ports.example.com/plugin.sock -version 7 -drop 69`)
	var log strings.Builder
	extension.Stderr, extension.WaitDelay = &log, time.Second
	require.NoError(t, extension.Start())
	t.Cleanup(func() { t.Log("extension:", extension.Wait(), &log) })

	awaitPort(t, web, false)
	await(t, "the status has the node", func() string {
		o, err := s.resource(resource).Get(t.Context(), resource.GetName(), metav1.GetOptions{})
		require.NoError(t, err)
		return strings.TrimPrefix(fmt.Sprint(o.Object["status"]),
			"map[nodes:map["+n.Name()+":map[message: ready:true serving:7]]]")
	})
	s.remove(t, resource)
	awaitPort(t, web, true)

	pins := func() string { return shellOn(t, n, "test ! -e /sys/fs/bpf/cnikit || echo they are there") }
	s.kustomize(t, "events")
	await(t, "the pins are gone without the component", pins)
	s.kustomize(t, "extensions")

	s.deletePods(t, web.name)
	s.remove(t, s.agent(t)...)
	shellOn(t, n, "test -d /sys/fs/bpf/cnikit/attachments/device")
	s.apply(t, manifest(t, "uninstall.yaml")...)
	await(t, "the pins are gone", pins)
}

func buildExtension(t *testing.T) []byte {
	path := t.TempDir() + "/extension"
	build := exec.CommandContext(t.Context(), testenv.Tool(t, "go"), "build", "-C", root, "-o", path,
		"./examples/datapath-extension")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out)
	program, err := os.ReadFile(path)
	require.NoError(t, err)
	return program
}

// awaitPort waits until the pod refuses connections to port 69, or does not answer.
func awaitPort(t *testing.T, p *pod, answers bool) {
	await(t, fmt.Sprint("port 69 answers: ", answers), func() string {
		err := p.node.Namespace().Do(func() error {
			_, err := net.DialTimeout("tcp", netip.AddrPortFrom(p.ips[0], 69).String(), time.Second)
			return err
		})
		if answers && errors.Is(err, syscall.ECONNREFUSED) || !answers && os.IsTimeout(err) {
			return ""
		}
		return fmt.Sprint(err)
	})
}

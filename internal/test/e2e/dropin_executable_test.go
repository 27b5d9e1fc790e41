package e2e

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// attachmentCRD stands in for Multus, so that its resources can be stored.
const attachmentCRD = `{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: {name: network-attachment-definitions.k8s.cni.cncf.io},
  spec: {group: k8s.cni.cncf.io, scope: Namespaced,
    names: {plural: network-attachment-definitions, kind: NetworkAttachmentDefinition},
    versions: [{name: v1, served: true, storage: true,
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}`

// TestDropInExecutableOnly deploys the generated main plugin, unedited, to a cluster without a pod network. One node's
// runtime has no drop-ins.
func TestDropInExecutableOnly(t *testing.T) {
	testenv.Soak(t, "dropin")
	requireMachine(t)
	project, blocks := generateProject(t, "main-plugin", "mine"), buildBlockIPAM(t)
	s := startWithoutImage(t, cluster.Options{
		Nodes: nodes()[:2], DualStack: true, NodeGrace: time.Minute,
		Images: []string{assembleImage(t, project), assembleImage(t, blocks)}, Plugins: []string{"mine"},
	})
	a := &pluginAuthor{operator: s.newOperator(t, project)}

	t.Log(a.shell(t, "make deploy"))
	for _, n := range a.nodes {
		require.Empty(t, shellOn(t, n, "ls -A /etc/cni/net.d"))
		conflist := fileText(t, project, "10-mine.conflist")
		require.NoError(t, os.WriteFile(n.Path("/etc/cni/net.d/10-mine.conflist"), []byte(conflist), 0o600))
		a.awaitReady(t, n.Name())
	}

	pods := a.runPods(t, "attached", a.nodes...)
	for _, p := range pods {
		_, err := p.node.Namespace().Ping(t.Context(), cnitest.Ping{To: p.ips[0], Timeout: patience})
		require.NoError(t, err)
	}

	t.Run("network attachment", func(t *testing.T) {
		a.vars["CRD"] = "---\n" + attachmentCRD
		a.shell(t, `echo "$CRD" | kubectl apply -f -; kubectl wait crd --all --for=condition=Established
			kubectl apply -f network-attachment.yaml`)
		require.NotContains(t, a.shell(t, "make deploy"), "There is no NetworkAttachmentDefinition")

		// Multus makes this call for a pod with the annotation.
		p := pods[0]
		second := lastAdd(t, p.node, p.name)
		second.Env["CNI_IFNAME"] = "net1"
		second.Config = []byte(a.shell(t, "kubectl get -f network-attachment.yaml -o jsonpath={.spec.config}"))
		out, err := replay(t, p.node, second)
		require.NoError(t, err, out)
		require.Contains(t, shellOn(t, p.node, "nsenter --net="+second.NetNS+" ip route get 198.18.0.200"), "dev net1")
	})

	t.Run("IPAM plugin", func(t *testing.T) {
		t.Log(a.shell(t, "sh rollout.sh deploy <"+blocks+"/installer.yaml"))
		for _, n := range a.nodes {
			require.Contains(t, shellOn(t, n, "echo {} | CNI_COMMAND=VERSION /opt/cni/bin/block-ipam"), "1.1.0")
		}
	})

	t.Log(a.shell(t, "make uninstall"))
	for _, p := range pods {
		a.requireStop(t, p)
	}
}

// buildBlockIPAM returns a copy of that example's folder, with its executable.
func buildBlockIPAM(t *testing.T) string {
	dir := filepath.Join(t.TempDir(), "block-ipam")
	author := &operator{dir: root, tools: t.TempDir(), vars: map[string]string{"DIR": dir}}
	author.shell(t, `cp -r examples/block-ipam "$DIR"; CGO_ENABLED=0 go build -o "$DIR/bin/" ./examples/block-ipam`)
	return dir
}

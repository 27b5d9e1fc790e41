package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestGeneratedExtension follows a generated extension's README. Its pod is ready only if the agent runs its hooks.
func TestGeneratedExtension(t *testing.T) {
	testenv.Soak(t, "generated")
	requireMachine(t)
	project := generateProject(t, "extension", "myhook")
	s := start(t, cluster.Options{
		Nodes: nodes()[1:2], NodeGrace: time.Minute, Images: []string{assembleImage(t, project)},
	})
	shellOn(t, s.nodes[0], "while umount /sys/fs/bpf; do :; done; mount -t bpf bpf /sys/fs/bpf")
	s.kustomize(t, "extensions")
	web := s.runPods(t, "web", s.nodes[0])[0]
	author := &pluginAuthor{operator: s.newOperator(t, project)}

	author.shell(t, "make deploy")
	awaitPort(t, web, true)
	author.shell(t, "sed -i s/-count=53/-drop=69/ myhook.yaml; make deploy")
	awaitPort(t, web, false)
	require.Contains(t, s.inAgent(t, s.nodes[0], "status"), "myhook")

	author.requireFailure(t, "make uninstall CNI=cilium", "Nothing was changed")
	author.shell(t, "kubectl -n kube-system get daemonset myhook; make uninstall")
	awaitPort(t, web, true)

	t.Run("Cilium's manifest", author.testCiliumManifest)
}

// ciliumCRD stands in for Cilium, so that the registration can be stored. Nothing calls the extension.
const ciliumCRD = `{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
  metadata: {name: ciliumdatapathplugins.cilium.io},
  spec: {group: cilium.io, scope: Cluster, names: {plural: ciliumdatapathplugins, kind: CiliumDatapathPlugin},
    versions: [{name: v2alpha1, served: true, storage: true,
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}`

func (a *pluginAuthor) testCiliumManifest(t *testing.T) {
	a.vars["CNI"], a.vars["CRD"] = "cilium", "---\n"+ciliumCRD
	a.shell(t, `echo "$CRD" | kubectl apply -f -; kubectl wait crd --all --for=condition=Established`)
	shellOn(t, a.nodes[0], "mount --make-shared /sys/fs/bpf") // as under systemd
	version := func() string { return a.shell(t, "kubectl get ciliumdatapathplugins -o jsonpath={..spec.version}") }

	a.requireFailure(t, "make deploy IMAGE=localhost/myhook:absent TIMEOUT=10", "pods that are not ready")
	require.Empty(t, version(), "the extension is registered without a process")

	t.Log(a.shell(t, "make deploy"))
	first := version()
	a.shell(t, "sed -i s/-count=53/-drop=69/ myhook-cilium.yaml; make deploy") // both versions share the node's network
	require.NotEqual(t, first, version())

	shellOn(t, a.nodes[0], "echo refused | tee /var/lib/kubelet/pods/*/volumes/*/status/refusal")
	a.requireFailure(t, "make deploy TIMEOUT=10", `myhook-\w+ +0/1`)

	a.shell(t, "make uninstall")
	require.NotContains(t, a.shell(t, "kubectl get -A ciliumdatapathplugins,daemonsets"), "myhook")
}

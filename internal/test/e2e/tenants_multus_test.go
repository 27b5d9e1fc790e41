package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// definitionsCRD has the names and the one field that the Network Plumbing Working Group's specification requires.
const definitionsCRD = `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: network-attachment-definitions.k8s.cni.cncf.io}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names: {plural: network-attachment-definitions, kind: NetworkAttachmentDefinition, shortNames: [net-attach-def]}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {config: {type: string}}}}}
`

// findMultus returns the path of the thin plugin.
func findMultus(t *testing.T) string {
	if program := os.Getenv("CNIKIT_MULTUS"); program != "" {
		t.Log("Multus is", program)
		return program
	}

	t.Log("Multus is a STAND-IN. To test the real one, set CNIKIT_MULTUS to the absolute path of its thin plugin.")
	here := &operator{dir: ".", vars: map[string]string{"PROGRAM": filepath.Join(t.TempDir(), "multus")}}
	here.shell(t, `CGO_ENABLED=0 go build -o "$PROGRAM" ./multus`)
	return here.vars["PROGRAM"]
}

// installMultus does what Multus's DaemonSet does: it puts the plugin in front of each node's conflist.
func (c *tenancy) installMultus(t *testing.T, program, conflist string) {
	c.apply(t, object(t, definitionsCRD))
	c.shell(t, "kubectl wait --for=condition=Established crd network-attachment-definitions.k8s.cni.cncf.io")

	for _, n := range c.nodes {
		c.awaitReady(t, n.Name())
		var primary map[string]any
		require.NoError(t, json.Unmarshal([]byte(fileText(t, n.Path("/etc/cni/net.d"), conflist)), &primary))
		text, err := json.Marshal(map[string]any{
			"cniVersion": primary["cniVersion"], "name": "multus-cni-network",
			"plugins": []any{map[string]any{
				"type": "multus", "delegates": []any{primary}, "capabilities": map[string]bool{"portMappings": true},
				"kubeconfig": c.cluster.Kubeconfig(), "kubectl": c.programs.Path("kube/kubectl"),
			}},
		})
		require.NoError(t, err)

		require.NoError(t, os.WriteFile(n.Path("/etc/cni/net.d/multus.new"), text, 0o600))
		shellOn(t, n, "cp '"+program+"' /opt/cni/bin/multus; cd /etc/cni/net.d; mv multus.new 00-multus.conflist")
	}
}

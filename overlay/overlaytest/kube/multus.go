package kube

import (
	"encoding/json"
	"fmt"
	"io/fs"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// attachmentCRD is what Multus installs, without the schema.
const attachmentCRD = `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: network-attachment-definitions.k8s.cni.cncf.io}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names: {kind: NetworkAttachmentDefinition, plural: network-attachment-definitions}
  versions: [{name: v1, served: true, storage: true}]
`

// Attach gives a pod the interface ifName in the network of a NetworkAttachmentDefinition, such as "shop/blue". It
// passes the definition's configuration to [overlaytest.Pod.TryAttach], as Multus does. What the pod's annotation would
// request goes into capabilities, such as "ips" with a []string, and "mac".
//
// As a kubelet does, Attach tries again while a plugin answers with code 11, because an agent may not have seen a new
// definition yet. Any other error fails the test.
func (c *Cluster) Attach(pod *overlaytest.Pod, definition, ifName string, capabilities map[string]any,
) (attached *overlaytest.Pod) {
	c.t.Helper()
	rig.Retry(c.t, "the pod is attached to "+definition, func() (err error) {
		attached, err = c.TryAttach(pod, definition, ifName, capabilities)
		if err != nil && cni.AsError(err).Code != cni.CodeTryAgain {
			c.t.Fatalf("attach a pod to %s: %v", definition, err)
		}
		return err
	})
	return attached
}

// TryAttach is like [Cluster.Attach], but sends one ADD, and returns the error if a plugin refuses the pod. Like Multus
// by default, it lets a pod name the definitions of any namespace. It also works while the API server is stopped.
func (c *Cluster) TryAttach(pod *overlaytest.Pod, definition, ifName string, capabilities map[string]any,
) (*overlaytest.Pod, error) {
	c.t.Helper()
	config, err := c.configOf(definition)
	if err != nil {
		c.t.Fatalf("NetworkAttachmentDefinition %s: %v", definition, err)
	}
	return pod.TryAttach(config, ifName, capabilities)
}

// configOf returns a definition's configuration. One without a name gets that of the definition.
func (c *Cluster) configOf(definition string) (string, error) {
	object, found := c.api.Get("network-attachment-definitions", definition).(*unstructured.Unstructured)
	if !found {
		return "", fmt.Errorf("%w; apply it with metadata.namespace, and name it as NAMESPACE/NAME", fs.ErrNotExist)
	}

	text, _, _ := unstructured.NestedString(object.Object, "spec", "config")
	var config map[string]json.RawMessage
	if err := json.Unmarshal([]byte(text), &config); err != nil || config == nil {
		return "", fmt.Errorf("spec.config=%q: is not a JSON object; write a plugin or a conflist there", text)
	}

	if name := string(config["name"]); name == "" || name == `""` {
		config["name"], _ = json.Marshal(object.GetName()) // A string always encodes.
	}
	named, err := json.Marshal(config)
	return string(named), err
}

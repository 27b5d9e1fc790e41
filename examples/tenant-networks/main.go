// Command tenant-networks is the node agent of isolated layer 2 networks, which run beside the cluster's pod network.
// Each NetworkAttachmentDefinition of its plugin becomes a segment that spans all nodes, and that only the pods of its
// namespace can join. The manifest tenant-networks.yaml runs the agent on every node, and two-tenants.yaml uses it.
package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/examples/tenant-networks/internal/plugin"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
	"github.com/cnikit/cnikit/overlay/agent/segments"
)

func main() {
	cluster := &kube.Cluster{}
	tenants := segments.New(segments.Options{})
	definitions := schema.GroupVersionResource{
		Group: "k8s.cni.cncf.io", Version: "v1", Resource: "network-attachment-definitions",
	}

	agent.Main(agent.Config{
		Program:     plugin.Name,
		Secondary:   true,
		Plugins:     cni.Builtin{plugin.Name: plugin.New().Handler()},
		Executables: agent.Executables{Dir: "/opt/cni/bin"},
		Features: []agent.Feature{
			cluster.Feature(),
			tenants.Feature(),
			kube.Watch(cluster, definitions, segmentOf, tenants),
			pluginFeature(tenants),
			prometheus.Feature(),
		},
	})
}

// A definition has the fields of a NetworkAttachmentDefinition that the agent reads.
type definition struct {
	metav1.ObjectMeta `json:"metadata"`

	Spec struct {
		Config string `json:"config"`
	} `json:"spec"`
}

// segmentOf passes a bad VNI on, so that the set reports it. A definition has claimed its VNI since its creation,
// because the manifest's admission policy refuses edits.
func segmentOf(d *definition) (segments.Segment, error) {
	config, ours := plugin.Find(d.Spec.Config)
	if !ours {
		return segments.Segment{}, kube.ErrSkip
	}
	return segments.Segment{VNI: config.VNI, Created: d.CreationTimestamp.Time}, nil
}

// pluginFeature answers the plugin's question, and cleans up after it.
func pluginFeature(tenants *segments.Set) agent.Feature {
	answer := server.Answering(plugin.FindBridge, func(ctx context.Context, q plugin.Question) (string, error) {
		return bridgeFor(ctx, tenants, q)
	})

	return agent.Feature{
		Name: "plugin",
		Start: func(*agent.Node) (agent.Hooks, error) {
			return agent.Hooks{Answers: []server.Answer{answer}}, nil
		},
		Uninstall: removeLeases,
	}
}

// bridgeFor decides who may join a segment. A pod can name any definition, and a definition any VNI, so only the
// namespaces count: the pod's, and that of the definition which holds the VNI.
func bridgeFor(ctx context.Context, tenants *segments.Set, q plugin.Question) (string, error) {
	segment, err := tenants.NameOf(q.VNI) // The watch names it "namespace/name".
	if err != nil {
		return "", err
	}
	if !strings.HasPrefix(segment, q.Namespace+"/") {
		// The definition may be on its way. The tenant sees this error, so it doesn't say who has the VNI.
		return "", cni.Errorf(cni.CodeTryAgain, "vni=%d: is not a network of the namespace %q; "+
			"use a NetworkAttachmentDefinition of that namespace with a VNI that no older one has, "+
			"and check that the node agent reaches the API server", q.VNI, q.Namespace)
	}
	return tenants.Bridge(ctx, segment)
}

// removeLeases removes the directories that the built-in IPAM plugin has created for our networks.
func removeLeases(_ context.Context, c agent.Config) error {
	var errs []error
	for _, parent := range []string{c.DataDir, filepath.Join(c.DataDir, ".cnikit")} {
		dirs, err := filepath.Glob(filepath.Join(parent, plugin.Name+".[0-9]*.*"))
		errs = append(errs, err)
		for _, dir := range dirs {
			errs = append(errs, os.RemoveAll(dir))
		}
	}
	return errors.Join(errs...)
}

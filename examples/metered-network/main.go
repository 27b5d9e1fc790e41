// Command metered-network is a pod network in one executable: a VXLAN agent, an eBPF hook that holds each pod to the
// quota in its annotation, and a chained plugin that tunes TCP in those pods. Extensions can add hooks of their own.
// docs/sdk/build-a-product.md explains it.
package main

import (
	"bytes"
	_ "embed"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

//go:generate sh bpf/build.sh
//go:embed bpf/meter.o
var object []byte

const (
	name   = "metered"
	prefix = "example.com" // for its Node annotations and its Pod condition
)

func main() {
	code, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		panic(err)
	}
	backend, err := vxlan.New(vxlan.Config{Masqueraded: true})
	if err != nil {
		panic(err)
	}

	hooks := extensions.New(extensions.Options{
		Source: "directory", // of other processes' hooks
		Hooks: []datapath.Hook{
			{Owner: name, Name: "meter", Entrypoint: "from_pod", Kind: datapath.Pre, Collection: code, Program: "meter"},
			{Owner: name, Name: "meter", Entrypoint: "to_pod", Kind: datapath.Pre, Collection: code, Program: "meter"},
		},
	})
	retries := agent.ChainedPlugin{
		Type:         name + "-retries",
		Handler:      retriesPlugin().Handler(),
		Capabilities: []string{"io.kubernetes.cri.pod-annotations"},
		Config:       retriesConfig{Retries: 6},
	}

	cluster := &kube.Cluster{AnnotationPrefix: prefix, AgentSelector: "app.kubernetes.io/name=" + name}
	agent.Main(agent.Config{
		Program:        name,
		Network:        name,
		Backend:        backend,
		Plugins:        plugins.For(name),
		Conflist:       agent.Conflist{Chain: []agent.ChainedPlugin{retries}},
		PodAnnotations: []string{annotation},
		Executables:    agent.Executables{Dir: "/opt/cni/bin"},
		Features: []agent.Feature{
			cluster.Feature(), policies.Feature(cluster, policies.Options{}), prometheus.Feature(),
			hooks.Feature(), meterFeature(hooks),
		},
	})
}

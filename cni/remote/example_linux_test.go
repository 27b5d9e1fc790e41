package remote_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
)

// The agent is down: the runtime has to repeat the ADD, but it can delete containers.
func Example() {
	dir, _ := os.MkdirTemp("", "agent")
	defer os.RemoveAll(dir)
	plugin := remote.Client{Socket: filepath.Join(dir, "agent.sock"), Wait: time.Millisecond}.Handler()

	for _, command := range []cni.Command{cni.CommandAdd, cni.CommandStatus, cni.CommandDel} {
		_, err := plugin.Handle(context.Background(), cni.Invocation{
			Command: command, ContainerID: "web", IfName: "eth0", NetNS: "/run/netns/web",
			Config: []byte(`{"cniVersion": "1.1.0", "name": "pods", "type": "example"}`),
		})
		if err != nil {
			fmt.Println(command, "fails with code", cni.AsError(err).Code)
		} else {
			fmt.Println(command, "succeeds")
		}
	}
	// Output:
	// ADD fails with code 11
	// STATUS fails with code 50
	// DEL succeeds
}

// This is the main function of a plugin that configures the namespaces itself, for the configuration
//
//	{"type": "example", "isDefaultGateway": true, "ipam": {"type": "cnikit-ipam"}, "notify": "notices"}
func ExampleClient() {
	agent := remote.Client{Socket: "/var/lib/example/agent/agent.sock"}
	p := bridge.Plugin()
	p.Delegates = cni.Builtin{"cnikit-ipam": agent.IPAM(), "notices": agent.Notices()}
	cni.Main(agent.WithMTU(p.Handler()))
}

// A plugin asks its agent for the VLAN of a pod.
func ExampleQuery() {
	const findVLAN remote.Query[string, int] = "vlan"

	dir, _ := os.MkdirTemp("", "agent")
	defer os.RemoveAll(dir)
	agent := remote.Client{Socket: filepath.Join(dir, "agent.sock"), Wait: time.Minute}

	// This part runs in the agent.
	vlans := map[string]int{"shop": 7}
	answers := []server.Answer{
		server.Answering(findVLAN, func(_ context.Context, namespace string) (int, error) {
			if vlan, ok := vlans[namespace]; ok {
				return vlan, nil
			}
			return 0, cni.Errorf(cni.CodeInvalidConfig, "the namespace %s has no VLAN", namespace)
		}),
	}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	go func() { _ = server.Server{Socket: agent.Socket, Answers: answers}.Run(ctx) }()

	// This part runs in the plugin's ADD.
	for _, namespace := range []string{"shop", "bank"} {
		r := &cni.Request[struct{}]{Command: cni.CommandAdd, Args: cni.Args{{Key: "K8S_POD_NAMESPACE", Value: namespace}}}
		vlan, err := findVLAN.Ask(ctx, agent, r.Command, r.Pod().Namespace)
		fmt.Println(vlan, err)
	}
	// Output:
	// 7 <nil>
	// 0 the namespace bank has no VLAN
}

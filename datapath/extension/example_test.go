package extension_test

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
)

func ExampleServe() {
	ctx := context.Background()
	object, err := os.ReadFile("meter.o")
	if err != nil {
		fmt.Println(err)
		return
	}
	err = extension.Serve(ctx, extension.Server{
		Socket: "/var/run/cilium/plugins/meter/plugin.sock",
		Object: object,
		Prepare: func(_ context.Context, r *extension.Request) (extension.Answer, error) {
			answer := extension.Answer{Uniform: true}
			for _, name := range []string{"cil_to_container", "to_pod"} { // in Cilium, and in cnikit-agent
				if r.Context.Kind == extension.Pod && r.Programs[name] != nil {
					answer.Hooks = []extension.Hook{{Entrypoint: name, Kind: datapath.Pre, Program: "count"}}
				}
			}
			return answer, nil
		},
	})
	fmt.Println(err)
}

func ExampleReport_Err() {
	// Server.OnReport gets such a report after an upgrade that the host has refused.
	report := extension.Report{Places: []extension.Place{
		{Name: "overlay", State: extension.Unused},
		{Name: "web-0", State: extension.Cached, Err: errors.New("the hook is refused by the verifier")},
	}}
	fmt.Println(report.Err())
	// Output: refused at "web-0": the hook is refused by the verifier
}

func ExampleHost() {
	ctx, spec, index := context.Background(), &ebpf.CollectionSpec{}, 7
	host, err := extension.NewHost(extension.Options{
		Root:    "/sys/fs/bpf/acme",
		Sources: []extension.Source{extension.Directory{Path: "/run/acme/extensions"}},
	})
	if err != nil {
		panic(err)
	}
	go func() { fmt.Println(host.Run(ctx)) }()

	err = host.Attach(ctx, extension.Attachment{
		Name:    "veth7",
		Context: extension.Context{Kind: extension.Pod, Interface: "veth7", PodNamespace: "shop", PodName: "web-0"},
		Spec:    spec,
		Points:  attach.Points{attach.TCX{Interface: index, Egress: true}: "to_pod"},
	})
	if errors.Is(err, extension.ErrUnavailable) {
		err = host.Wait(ctx, "veth7")
	}
	fmt.Println(host.Status(), err)
}

// This host requires a firewall, whose code it links, and also runs a meter while that works.
func ExampleStatic() {
	host, err := extension.NewHost(extension.Options{
		Root: "/sys/fs/bpf/acme",
		Sources: []extension.Source{extension.Static{
			{Name: "firewall.example.com", Socket: "/run/firewall.sock", Policy: extension.Always, Link: true},
			{Name: "meter", Socket: "/run/meter.sock", Policy: extension.Eventually},
		}},
	})
	if err != nil {
		panic(err)
	}
	fmt.Println(host.Run(context.Background()))
}

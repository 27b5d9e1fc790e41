package chain_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
)

type config struct {
	MTU int `json:"mtu"`
}

// plugin returns a plugin that only prints its commands.
func plugin(name string, add func(*cni.Request[config]) (*cni.Result, error)) cni.Handler {
	printCall := func(_ context.Context, r *cni.Request[config]) error {
		fmt.Println(r.Command, name, r.ContainerID)
		return nil
	}
	return cni.Plugin[config]{
		Type: name,
		Add: func(ctx context.Context, r *cni.Request[config]) (*cni.Result, error) {
			_ = printCall(ctx, r)
			return add(r)
		},
		Del: printCall, Check: printCall, Status: printCall, GC: printCall,
		AllowHostNetNS: true, // the plugin does not enter the namespace, so any namespace is allowed
	}.Handler()
}

// A runner attaches containers to a network. The plugins of this one are part of the program; without an Executor they
// are executables in Path.
func Example() {
	list, err := chain.Parse([]byte(`{
		"cniVersion": "1.1.0",
		"name": "pods",
		"plugins": [{"type": "address"}, {"type": "limit", "mtu": 1450}]
	}`))
	if err != nil {
		fmt.Println(err)
		return
	}
	cacheDir, err := os.MkdirTemp("", "example")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer func() { _ = os.RemoveAll(cacheDir) }()

	runner := chain.Runner{CacheDir: cacheDir, Executor: cni.Builtin{
		"address": plugin("address", func(*cni.Request[config]) (*cni.Result, error) {
			return &cni.Result{IPs: []cni.IP{{Address: netip.MustParsePrefix("10.244.1.7/24")}}}, nil
		}),
		"limit": plugin("limit", func(r *cni.Request[config]) (*cni.Result, error) {
			if r.Config.MTU < 1280 {
				return nil, errors.New("mtu: want at least 1280")
			}
			return r.PrevResult, nil
		}),
	}}
	ctx := context.Background()
	pod := chain.Attachment{ContainerID: "c1", NetNS: "/proc/self/ns/net", IfName: "eth0"}

	result, err := runner.Add(ctx, list, pod)
	if err != nil {
		fmt.Println(err)
		return
	}
	fmt.Println("address:", result.IPs[0].Address)
	fmt.Println("check:", runner.Check(ctx, list, pod))
	fmt.Println("del:", runner.Del(ctx, list, pod))
	fmt.Println("not attached any more:", errors.Is(runner.Check(ctx, list, pod), chain.ErrNotAttached))
	// Output:
	// ADD address c1
	// ADD limit c1
	// address: 10.244.1.7/24
	// CHECK address c1
	// CHECK limit c1
	// check: <nil>
	// DEL limit c1
	// DEL address c1
	// del: <nil>
	// not attached any more: true
}

// An Observer wraps each operation and each call of a plugin. A tracer would start a span and return its context.
func ExampleObserver() {
	list, err := chain.Parse([]byte(`{"cniVersion": "1.1.0", "name": "pods", "plugins": [{"type": "absent"}]}`))
	if err != nil {
		fmt.Println(err)
		return
	}
	runner := chain.Runner{Observer: func(ctx context.Context, s chain.Step) (context.Context, func(error)) {
		return ctx, func(err error) {
			var failed *chain.PluginError
			if s.Plugin != "" && errors.As(err, &failed) {
				fmt.Printf("cni_errors_total{command=%q,plugin=%q,code=\"%d\"} +1\n", s.Command, s.Plugin, failed.Code)
			}
		}
	}}
	_ = runner.Status(context.Background(), list)
	// Output:
	// cni_errors_total{command="STATUS",plugin="absent",code="7"} +1
}

// A runtime attaches a container with the plugins and the configuration of a node.
func ExampleRunner_node() {
	ctx := context.Background()
	list, err := chain.LoadNetwork("/etc/cni/net.d", "pods")
	if err != nil {
		panic(err)
	}
	runner := chain.Runner{Path: []string{"/opt/cni/bin"}, Retries: 3}
	pod := chain.Attachment{ContainerID: "web", NetNS: "/run/netns/web", IfName: "eth0"}
	result, err := runner.Add(ctx, list, pod)
	if err != nil {
		panic(err) // the ADD is undone
	}
	fmt.Println(result.IPs, runner.Check(ctx, list, pod), runner.Del(ctx, list, pod))
}

// A runtime that replaces libcni takes over its containers, and lets libcni take the new ones after a rollback.
func ExampleRunner_libcniDirs() {
	list, err := chain.LoadNetwork("/etc/cni/net.d", "pods")
	if err != nil {
		panic(err)
	}

	runner := chain.Runner{Path: []string{"/opt/cni/bin"}, LibcniDirs: []string{"/var/lib/cni"}}
	pod := chain.Attachment{ContainerID: "web", NetNS: "/run/netns/web", IfName: "eth0"}
	if _, err := runner.Add(context.Background(), list, pod); err != nil {
		panic(err)
	}
	// The result is now in /var/lib/cni/results/pods-web-eth0.
}

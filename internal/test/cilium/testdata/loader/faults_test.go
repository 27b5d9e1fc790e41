package loader

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	api "github.com/cilium/cilium/api/v1/datapathplugins"
	"github.com/cilium/cilium/pkg/bpf"
	"github.com/cilium/cilium/pkg/datapath/config"
	"github.com/cilium/cilium/pkg/datapath/plugins/types"
	"github.com/cilium/cilium/pkg/k8s/apis/cilium.io/v2alpha1"
	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

// A node has Cilium's loader and one extension.
type node struct {
	t                  *testing.T
	dir, bpffs, socket string
}

func newNode(t *testing.T) node {
	dir, err := os.MkdirTemp("", "")
	require.NoError(t, err)
	return node{t, dir, extensiontest.BPFFS(t), filepath.Join(dir, "ours", extension.SocketName)}
}

func (n node) register(policy v2alpha1.CiliumDatapathPluginAttachmentPolicy) types.Registry {
	plugin := &v2alpha1.CiliumDatapathPlugin{}
	plugin.Name, plugin.Spec.AttachmentPolicy = "ours", policy
	registry := newRegistry(slog.Default(), nil, struct{ dir string }{n.dir})
	registry.Register(plugin)
	return registry
}

// addPod loads the programs of the pod shop/web. Its link is lo, through which test runs pass.
func (n node) addPod(policy v2alpha1.CiliumDatapathPluginAttachmentPolicy) (map[string]*ebpf.Program, error) {
	return n.loadPod(n.t.Context(), policy, "web", "lo")
}

func (n node) loadPod(ctx context.Context, policy v2alpha1.CiliumDatapathPluginAttachmentPolicy, name, link string,
) (map[string]*ebpf.Program, error) {
	spec := withBTF(extension.Pod, "__sk_buff")
	spec.Programs["cil_lxc_policy"] = spec.Programs["cil_to_container"].Copy()
	spec.Programs["cil_lxc_policy"].Name = "cil_lxc_policy"
	pod := &api.AttachmentContext{Context: &api.AttachmentContext_Lxc{Lxc: &api.AttachmentContext_LXC{
		Iface:   &api.AttachmentContext_InterfaceInfo{Name: link},
		PodInfo: &api.AttachmentContext_PodInfo{Namespace: "shop", Name: name},
	}}}

	c, commit, cleanup, err := load(newLoader(true, n.bpffs+"/operations"), ctx, slog.Default(), spec,
		&bpf.CollectionOptions{}, &config.Config{Plugins: n.register(policy).Plugins()}, pod, n.bpffs+"/"+name)
	if err != nil {
		return nil, err
	}
	defer cleanup()
	n.t.Cleanup(c.Close)
	return c.Programs, commit()
}

func TestLoaderAppliesThePolicyToRefusedHooks(t *testing.T) {
	for entrypoint, failedLoads := range map[string]int{"from_pod": 0, "cil_lxc_policy": 0, "cil_from_container": 1} {
		n := newNode(t)
		extensiontest.Start(t, n.socket, func(ctx context.Context, socket string) error {
			return extension.Serve(ctx, extension.Server{
				Socket: socket, Spec: withBTF(extension.XDP, "xdp_md"), // the verifier refuses this context
				Prepare: func(context.Context, *extension.Request) (extension.Answer, error) {
					hook := extension.Hook{Entrypoint: entrypoint, Kind: datapath.Pre, Program: "cil_xdp_entry"}
					return extension.Answer{Hooks: []extension.Hook{hook}}, nil
				},
			})
		})

		for i := range 2 {
			_, err := n.addPod(v2alpha1.AttachmentPolicyBestEffort)
			require.Equal(t, i < failedLoads, err != nil, "load %d at %s: %v", i, entrypoint, err)
		}
		_, err := n.addPod(v2alpha1.AttachmentPolicyAlways)
		require.ErrorContains(t, err, entrypoint)
	}
}

// run starts a version of examples/datapath-extension. await waits for its output, and then kills it.
func (n node) run(program string, args ...string) (await func(output string)) {
	out, err := os.CreateTemp("", "")
	require.NoError(n.t, err)
	stop := extensiontest.Start(n.t, n.socket, func(ctx context.Context, socket string) error {
		cmd := exec.CommandContext(ctx, program, append(args, "-socket="+socket, "-pin-dir="+n.bpffs+"/maps")...)
		cmd.Stdout, cmd.Stderr = out, n.t.Output()
		return cmd.Run()
	})

	return func(output string) {
		defer stop()
		require.EventuallyWithT(n.t, func(c *assert.CollectT) {
			text, _ := os.ReadFile(out.Name())
			assert.Contains(c, string(text), output)
		}, time.Minute, time.Second/10)
	}
}

func TestLoaderWithTheExample(t *testing.T) {
	const pass, drop = 0, 2
	n, ip := newNode(t), netip.MustParseAddr("192.0.2.1")
	require.NoError(t, os.Chmod("/released", 0o700))
	require.NoError(t, os.Chmod("/example", 0o700))
	packet := datapathtest.Packet(datapathtest.Ethernet{}, datapathtest.IPv4{Src: ip, Dst: ip}, datapathtest.UDP{Dst: 69})

	var programs map[string]*ebpf.Program
	for i, step := range []struct {
		what, program, arg string
		verdict            int32
	}{
		{"release", "/released", "-count=69", pass},
		{"upgrade", "/example", "-count=69", pass},
		{"restart", "/example", "-drop=69", drop},
		{"rollback", "/released", "-count=69", pass},
	} {
		await := n.run(step.program, step.arg, "-direction=egress")
		if step.what != "restart" { // Cilium does not notice one
			var err error
			programs, err = n.addPod(v2alpha1.AttachmentPolicyAlways)
			require.NoError(t, err, step.what)
		}

		require.Equal(t, step.verdict, datapathtest.Run(t, programs["cil_from_container"], packet).Verdict, step.what)
		await(fmt.Sprintf("pod shop/web: %d packets", i+1))
	}
}

package loader

import (
	"context"
	"log/slog"
	"path/filepath"
	"testing"
	"unsafe"

	api "github.com/cilium/cilium/api/v1/datapathplugins"
	"github.com/cilium/cilium/pkg/bpf"
	"github.com/cilium/cilium/pkg/datapath/config"
	_ "github.com/cilium/cilium/pkg/datapath/loader"
	_ "github.com/cilium/cilium/pkg/datapath/plugins"
	"github.com/cilium/cilium/pkg/datapath/plugins/types"
	"github.com/cilium/cilium/pkg/k8s/apis/cilium.io/v2alpha1"
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

// Cilium exports these functions only as parts of a whole agent. The signatures match the version in go.mod.

//go:linkname newRegistry github.com/cilium/cilium/pkg/datapath/plugins.newRegistry
func newRegistry(*slog.Logger, chan struct{}, struct{ dir string }) types.Registry

//go:linkname newLoader github.com/cilium/cilium/pkg/datapath/loader.newBPFCollectionLoader
func newLoader(enabled bool, operations string) unsafe.Pointer

//go:linkname load github.com/cilium/cilium/pkg/datapath/loader.(*bpfCollectionLoader).Load
func load(unsafe.Pointer, context.Context, *slog.Logger, *ebpf.CollectionSpec, *bpf.CollectionOptions, *config.Config,
	*api.AttachmentContext, string) (*ebpf.Collection, func() error, func(), error)

func TestLoader(t *testing.T) {
	dir, bpffs, log := t.TempDir(), extensiontest.BPFFS(t), slog.Default()
	registry, loader := newRegistry(log, nil, struct{ dir string }{dir}), newLoader(true, bpffs+"/operations")
	meter := &extensiontest.Extension{
		Hooks: []extension.Hook{{Kind: datapath.Pre}, {Kind: datapath.Post, Before: []string{"guard"}}},
	}
	guard := &extensiontest.Extension{Hooks: []extension.Hook{{Kind: datapath.Post}}, Deny: true}
	for name, e := range map[string]*extensiontest.Extension{"meter": meter, "guard": guard} {
		extensiontest.Start(t, filepath.Join(dir, name, extension.SocketName), e.Serve)
		plugin := &v2alpha1.CiliumDatapathPlugin{}
		plugin.Name, plugin.Spec.AttachmentPolicy = name, v2alpha1.AttachmentPolicyAlways
		registry.Register(plugin)
	}
	instrument := func(kind extension.Kind, context string, at *api.AttachmentContext) map[string]*ebpf.Program {
		c, commit, cleanup, err := load(loader, t.Context(), log, withBTF(kind, context), &bpf.CollectionOptions{},
			&config.Config{Plugins: registry.Plugins()}, at, bpffs+"/"+string(kind))
		require.NoError(t, err)
		defer cleanup()
		t.Cleanup(c.Close)
		require.NoError(t, commit())
		return c.Programs
	}
	for range 2 { // the second load is a regeneration
		pod := instrument(extension.Pod,
			"__sk_buff", &api.AttachmentContext{Context: &api.AttachmentContext_Lxc{Lxc: &api.AttachmentContext_LXC{}}})
		require.EqualValues(t, 2, datapathtest.Run(t, pod["cil_to_container"], make([]byte, 64)).Verdict)
	}
	xdp := instrument(extension.XDP,
		"xdp_md", &api.AttachmentContext{Context: &api.AttachmentContext_Xdp{Xdp: &api.AttachmentContext_XDP{}}})
	require.EqualValues(t, 1, datapathtest.Run(t, xdp["cil_xdp_entry"], make([]byte, 64)).Verdict)
	instrument(extension.Socket, "bpf_sock_addr",
		&api.AttachmentContext{Context: &api.AttachmentContext_Socket_{Socket: &api.AttachmentContext_Socket{}}})
	require.Equal(t, []uint64{6, 3}, []uint64{meter.Runs(), guard.Runs()})
}

// withBTF adds the metadata that Cilium's programs have from clang.
func withBTF(kind extension.Kind, context string) *ebpf.CollectionSpec {
	spec := extensiontest.Datapath(kind).Spec
	for name, p := range spec.Programs {
		proto := &btf.FuncProto{
			Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
			Params: []btf.FuncParam{{Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: context}}}},
		}
		p.Instructions[0] = btf.WithFuncMetadata(p.Instructions[0].WithSource(asm.Comment(name)),
			&btf.Func{Name: name, Type: proto, Linkage: btf.GlobalFunc})
		p.SectionName = "test/entry"
	}
	return spec
}

package extension_test

import (
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestGuestContextThatIsOnlyDeclared(t *testing.T) {
	testenv.InGuest(t)
	main := &btf.Func{Name: "deny", Linkage: btf.GlobalFunc, Type: &btf.FuncProto{
		Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
		Params: []btf.FuncParam{{Name: "skb", Type: &btf.Pointer{Target: &btf.Fwd{Name: "__sk_buff"}}}},
	}}
	code := asm.Instructions{btf.WithFuncMetadata(asm.Mov.Imm(asm.R0, 7).WithSymbol("deny"), main), asm.Return()}

	r, s := newRig(t, extension.Options{}), server(nil, "deny")
	s.HostMaps = nil
	s.Spec = &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{
		"deny": {Name: "deny", Type: ebpf.SchedCLS, License: "MIT", Instructions: code},
	}}
	r.serveOwn("e", s)
	r.register(extension.Extension{Name: "e", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	require.Equal(t, 7, r.verdict("a"))
}

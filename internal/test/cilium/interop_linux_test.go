package cilium

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"

	api "github.com/cilium/cilium/api/v1/datapathplugins"
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const entry = "cil_to_container"

func TestInGuest(t *testing.T) {
	testenv.Guest(t)
	guest.Test(t, "^TestGuest", guest.Options{Kernel: "6.12"})
}

func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		require.NoError(t, err)
		return value
	}
}

func TestFieldsAreEqual(t *testing.T) {
	for _, theirs := range []proto.Message{
		&api.PrepareCollectionRequest{}, &api.PrepareCollectionResponse{}, &api.InstrumentCollectionRequest{},
		&api.InstrumentCollectionResponse{},
	} {
		d := theirs.ProtoReflect().Descriptor()
		name := protoreflect.FullName("cnikit.extension.v1." + strings.Replace(string(d.Name()), "Collection", "", 1))
		ours := must(protoregistry.GlobalTypes.FindMessageByName(name))(t)
		require.ElementsMatch(t, fields("", d, 1<<29), fields("", ours.Descriptor(), 1000), name)
	}
}

// fields describes the fields below a number, also of inner messages.
func fields(path string, m protoreflect.MessageDescriptor, below protoreflect.FieldNumber) (lines []string) {
	for i := range m.Fields().Len() {
		f := m.Fields().Get(i)
		if f.Number() >= below {
			continue
		}
		at := fmt.Sprintf("%s/%s=%d", path, f.Name(), f.Number())
		lines = append(lines, fmt.Sprintln(at, f.Kind(), f.Cardinality(), f.IsMap(), f.ContainingOneof() != nil))
		if f.Message() != nil {
			lines = append(lines, fields(at, f.Message(), below)...)
		}
		for v := 1; f.Enum() != nil && v < f.Enum().Values().Len(); v++ {
			lines = append(lines, fmt.Sprintln(at, f.Enum().Values().Get(v).Name(), f.Enum().Values().Get(v).Number()))
		}
	}
	return lines
}

func contexts() map[extension.Context]string {
	const iface = `"iface": {"name": "eth0"}`
	return map[extension.Context]string{
		{
			Kind: extension.Pod, Interface: "eth0", PodNamespace: "a", PodName: "b", Container: "c",
		}: `{"lxc": {` + iface + `, "podInfo": {"namespace": "a", "name": "b", "containerName": "c"}}}`,

		{Kind: extension.Device, Interface: "eth0"}:    `{"host": {` + iface + `}}`,
		{Kind: extension.Overlay, Interface: "eth0"}:   `{"overlay": {` + iface + `}}`,
		{Kind: extension.WireGuard, Interface: "eth0"}: `{"wireguard": {` + iface + `}}`,
		{Kind: extension.XDP, Interface: "eth0"}:       `{"xdp": {` + iface + `}}`,
		{Kind: extension.Socket}:                       `{"socket": {}}`,
	}
}

func theirClient(t *testing.T, serve func(context.Context, string) error) api.DatapathPluginClient {
	socket := t.TempDir() + "/s"
	extensiontest.Start(t, socket, serve)
	conn := must(grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	t.Cleanup(func() { conn.Close() })
	return api.NewDatapathPluginClient(conn)
}

func TestTheirClientSendsContexts(t *testing.T) {
	requests := make(chan *extension.Request, 1)
	client := theirClient(t, func(ctx context.Context, socket string) error {
		return extension.Serve(ctx, extension.Server{
			Socket: socket, Instrument: func(context.Context, *extension.Loaded) error { return nil },
			Prepare: func(_ context.Context, r *extension.Request) (extension.Answer, error) {
				requests <- r
				return extension.Answer{Hooks: []extension.Hook{{
					Entrypoint: "e", Kind: datapath.Post, Before: []string{"a/hook"}, After: []string{"b"},
				}}}, nil
			},
		})
	})
	for want, text := range contexts() {
		request := &api.PrepareCollectionRequest{
			AttachmentContext: &api.AttachmentContext{},
			Collection: &api.PrepareCollectionRequest_CollectionSpec{
				Programs: map[string]*api.PrepareCollectionRequest_CollectionSpec_ProgramSpec{"e": {}},
			},
		}
		require.NoError(t, protojson.Unmarshal([]byte(text), request.AttachmentContext))
		response := must(client.PrepareCollection(metadata.AppendToOutgoingContext(t.Context(), "cilium_version", "1.20.2"),
			request))(t)
		got := <-requests
		require.Equal(t, []any{want, "1.20.2", true}, []any{got.Context, got.HostVersion, got.Plain})
		require.JSONEq(t, `{"type": "POST", "target": "e", "constraints": [{"order": "BEFORE", "plugin": "a"}, {"order": "AFTER", "plugin": "b"}]}`,
			protojson.Format(response.Hooks[0]))
	}
}

func TestGuestTheirClientDrivesOurExtension(t *testing.T) {
	testenv.InGuest(t)
	ours := &extensiontest.Extension{Deny: true, Hooks: []extension.Hook{{Kind: datapath.Post}}}
	client, dir := theirClient(t, ours.Serve), extensiontest.BPFFS(t)
	prepared := must(client.PrepareCollection(t.Context(), &api.PrepareCollectionRequest{
		Collection: &api.PrepareCollectionRequest_CollectionSpec{
			Programs: map[string]*api.PrepareCollectionRequest_CollectionSpec_ProgramSpec{entry: {Type: uint32(ebpf.SchedCLS)}},
		},
	}))(t)
	require.Len(t, prepared.Hooks, 1)

	hooks := []datapath.Hook{{Owner: "ours", Name: "post", Entrypoint: prepared.Hooks[0].Target, Kind: datapath.Post}}
	plan := must(datapath.NewPlan(extensiontest.Datapath(extension.Pod).Spec, hooks,
		datapath.Options{Features: datapath.Features{Freplace: true}, SlotsFailOpen: true}))(t)
	target, function := datapathtest.Load(t, plan.Build()).Programs[entry], plan.Slots()[0].Function
	id, _ := must(target.Info())(t).ID()
	must(client.InstrumentCollection(t.Context(), &api.InstrumentCollectionRequest{
		Cookie: prepared.Cookie, Pins: dir, Hooks: []*api.InstrumentCollectionRequest_Hook{{
			Type: prepared.Hooks[0].Type, Target: entry, PinPath: dir + "/hook",
			AttachTarget: &api.InstrumentCollectionRequest_Hook_AttachTarget{ProgramId: uint32(id), SubprogName: function},
		}},
	}))(t)
	defer must(link.AttachFreplace(target, function, must(ebpf.LoadPinnedProgram(dir+"/hook", nil))(t)))(t).Close()
	require.EqualValues(t, 2, datapathtest.Run(t, target, make([]byte, 64)).Verdict)
	require.EqualValues(t, 1, ours.Runs())
}

// plugin uses only Cilium's API and cilium/ebpf. Its post hook adds the value of the host's map "addend"
// to the verdict.
type plugin struct {
	api.UnimplementedDatapathPluginServer
	contexts chan *api.AttachmentContext
}

func (p *plugin) serve(ctx context.Context, socket string) error {
	l, err := net.Listen("unix", socket+"~")
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	api.RegisterDatapathPluginServer(server, p)
	context.AfterFunc(ctx, server.Stop)
	if err := os.Rename(socket+"~", socket); err != nil {
		return err
	}
	return server.Serve(l)
}

func (p *plugin) PrepareCollection(ctx context.Context,
	r *api.PrepareCollectionRequest,
) (*api.PrepareCollectionResponse, error) {
	if len(metadata.ValueFromIncomingContext(ctx, "cilium_version")) != 1 {
		return nil, errors.New("the version is missing")
	}
	if r.Collection.Maps["addend"].GetValueSize() != 4 {
		p.contexts <- r.AttachmentContext
		return &api.PrepareCollectionResponse{}, nil
	}
	return &api.PrepareCollectionResponse{
		Cookie: "addend", Hooks: []*api.PrepareCollectionResponse_HookSpec{{Type: api.HookType_POST, Target: entry}},
	}, nil
}

func (p *plugin) InstrumentCollection(_ context.Context,
	r *api.InstrumentCollectionRequest,
) (*api.InstrumentCollectionResponse, error) {
	hook := r.Hooks[0]
	target, targetErr := ebpf.NewProgramFromID(ebpf.ProgramID(hook.AttachTarget.ProgramId))
	addend, mapErr := ebpf.NewMapFromID(ebpf.MapID(r.Collection.Maps[r.Cookie].GetId()))
	if err := errors.Join(targetErr, mapErr); err != nil {
		return nil, err
	}
	defer target.Close()
	defer addend.Close()
	number := &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed}
	function := &btf.Func{Name: "add", Linkage: btf.GlobalFunc, Type: &btf.FuncProto{
		Return: number, Params: []btf.FuncParam{
			{Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: "__sk_buff"}}}, {Name: "ret", Type: number},
		},
	}}
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: ebpf.Extension, AttachTarget: target, AttachTo: hook.AttachTarget.SubprogName, License: "MIT",
		Instructions: asm.Instructions{
			btf.WithFuncMetadata(asm.LoadMapValue(asm.R1, addend.FD(), 0), function), asm.LoadMem(asm.R0, asm.R1, 0, asm.Word),
			asm.Add.Reg32(asm.R0, asm.R2), asm.Return(),
		},
	})
	if err != nil {
		return nil, err
	}
	defer program.Close()
	return &api.InstrumentCollectionResponse{}, errors.Join(program.Pin(hook.PinPath), addend.Pin(r.Pins+"/kept"))
}

func ourHost(t *testing.T, p *plugin) (h *extension.Host, stopPlugin func()) {
	e := extension.Extension{
		Name: "their-plugin.example.com", Socket: t.TempDir() + "/s", Policy: extension.Always,
		Maps: []string{"*"}, Link: true,
	}
	stopPlugin = extensiontest.Start(t, e.Socket, p.serve)
	h, _ = extensiontest.StartHost(t, extension.Options{Sources: []extension.Source{extension.Static{e}}})
	return h, stopPlugin
}

func TestTheirServerGetsContexts(t *testing.T) {
	p := &plugin{contexts: make(chan *api.AttachmentContext, 1)}
	h, _ := ourHost(t, p)
	for c, want := range contexts() {
		a := extensiontest.Datapath(c.Kind)
		a.Context = c
		require.NoError(t, h.Attach(t.Context(), a))
		require.JSONEq(t, want, protojson.Format(<-p.contexts))
	}
}

func TestGuestOurHostDrivesTheirServer(t *testing.T) {
	testenv.InGuest(t)
	h, stop := ourHost(t, &plugin{})
	for original := range int32(2) { // the second program gets the hook from the cache
		a := extensiontest.Datapath(extension.Pod)
		a.Spec.Programs[entry].Instructions[0].Constant = int64(original)
		a.Spec.Maps["addend"] = &ebpf.MapSpec{
			Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1,
			Contents: []ebpf.MapKV{{Key: uint32(0), Value: uint32(40)}},
		}
		require.NoError(t, h.Attach(t.Context(), a))
		stop()
		c := must(h.Collection(t.Context(), a.Name))(t)
		require.Equal(t, 40+original, datapathtest.Run(t, c.Programs[entry], make([]byte, 64)).Verdict)
		c.Close()
	}
}

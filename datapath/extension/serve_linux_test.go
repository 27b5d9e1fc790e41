package extension_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func withShared(name string) extension.Attachment {
	a := pod(name)
	a.Spec.Maps["shared"] = &ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 8}
	return a
}

func TestBothHostMaps(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	stop := r.serveOwn("reader", server(object(t), "from_shared"))
	r.register(extension.Extension{Name: "reader", Policy: extension.Always})
	require.ErrorIs(t, r.Attach(t.Context(), withShared("a")), advice.GrantMap)

	r.register(extension.Extension{Name: "reader", Maps: []string{"shared"}})
	for i, name := range []string{"a", "b"} {
		require.NoError(t, r.Attach(t.Context(), withShared(name)))
		c := r.collection(name)
		require.NoError(t, c.Maps["shared"].Put(uint32(0), int32(10+i)))
		c.Close()
	}
	stop()
	require.NoError(t, r.Attach(t.Context(), withShared("a")))
	require.Equal(t, []int{10, 11}, []int{r.verdict("a"), r.verdict("b")})

	r.register(extension.Extension{Name: "reader"})
	r.await("a", "degraded, reader omitted")
}

func TestBothTailCallsOutliveBothProcesses(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	stop := r.serveOwn("caller", server(object(t), "calling"))
	r.register(extension.Extension{Name: "caller", Policy: extension.Always})
	require.NoError(t, r.attach("a"))
	stop()
	r.stop()
	r.start()
	require.NoError(t, r.attach("b"))
	require.Equal(t, []int{42, 42}, []int{r.verdict("a"), r.verdict("b")})
}

func TestBothRequestAndConstants(t *testing.T) {
	t.Parallel()
	r, s, requests := newRig(t, extension.Options{Version: "7"}), server(object(t), ""), make(chan *extension.Request, 2)
	s.Prepare = func(_ context.Context, request *extension.Request) (extension.Answer, error) {
		if request.Context.Kind == extension.XDP {
			return extension.Answer{Hooks: []extension.Hook{{
				Entrypoint: "cil_xdp_entry", Kind: datapath.Pre, Program: "without_frags",
			}}}, nil
		}
		length := int32(len(request.Context.PodName[1:])) // it panics without a name
		requests <- request
		return extension.Answer{
			Hooks:     []extension.Hook{{Entrypoint: entry, Kind: datapath.Pre, Program: "from_constant"}},
			Constants: map[string]any{"constant": length},
		}, nil
	}
	r.serveOwn("e", s)
	r.register(extension.Extension{Name: "e", Policy: extension.Always})
	a := pod("four")
	a.Context.Container, a.Config = "c", &anypb.Any{TypeUrl: "example.com/config"}
	a.Spec.Maps["secret"] = withShared("").Spec.Maps["shared"]
	require.NoError(t, errors.Join(r.Attach(t.Context(), a), r.attach("longer")))
	require.Equal(t, []int{3, 5}, []int{r.verdict("four"), r.verdict("longer")})
	got := <-requests
	require.Equal(t, []any{a.Context, "7", "example.com/config", 0},
		[]any{got.Context, got.HostVersion, got.Config.TypeUrl, len(got.Maps)})

	require.ErrorContains(t, r.Attach(t.Context(), extensiontest.Datapath(extension.Device)), "panic: runtime error")
	frags := extensiontest.Datapath(extension.XDP)
	frags.Spec.Programs["cil_xdp_entry"].Flags = unix.BPF_F_XDP_HAS_FRAGS
	require.ErrorContains(t, r.Attach(t.Context(), frags), "handles XDP frags, and the hook does not")
}

// The extension uses a map of the host without a declaration, as the plugins of Cilium do.
func TestGuestOwnLoader(t *testing.T) {
	testenv.InGuest(t)
	r, s := newRig(t, extension.Options{}), server(nil, "from_shared")
	spec := must(ebpf.LoadCollectionSpec(guestObject))(t)
	spec.Maps["shared"].MaxEntries = 8
	s.HostMaps, s.Instrument = nil, func(_ context.Context, l *extension.Loaded) error {
		m, err := l.Map("shared")
		if err != nil {
			return err
		}
		defer m.Close()
		if m.IsPinned() || l.Slots[0].Target.IsPinned() {
			return errKnowsPin
		}

		if err := m.Put(uint32(0), int32(9)); err != nil {
			return err
		}
		return l.Load(spec, map[string]*ebpf.Map{"shared": m})
	}
	r.serveOwn("e", s)
	r.register(extension.Extension{Name: "e", Policy: extension.Always})
	require.ErrorIs(t, r.Attach(t.Context(), withShared("a")), advice.GrantMap)
	r.register(extension.Extension{Name: "e", Policy: extension.Always, Maps: []string{"*"}})
	require.NoError(t, r.Wait(t.Context(), "a"))
	require.Equal(t, 9, r.verdict("a"))
}

func TestBothFewCapabilities(t *testing.T) {
	t.Parallel()
	const user = 61234
	r := newRig(t, extension.Options{})
	require.NoError(t, errors.Join(os.Chmod(filepath.Dir(r.dir), 0o755), os.Chown(r.dir, user, user)))
	attr := &syscall.SysProcAttr{
		Credential: &syscall.Credential{Uid: user, Gid: user}, AmbientCaps: []uintptr{unix.CAP_BPF},
	}
	programs := map[string]int{"from_own": 77}
	if inGuest() {
		attr.AmbientCaps, programs["relocated"] = append(attr.AmbientCaps, unix.CAP_NET_ADMIN, unix.CAP_PERFMON), 16
	}
	for program, verdict := range programs {
		stop := extensiontest.Start(t, r.socket(program), func(ctx context.Context, socket string) error {
			return child{Role: "object", Socket: socket, Object: object(t), Program: program}.run(ctx, attr)
		})
		r.register(extension.Extension{Name: program, Policy: extension.Always})
		require.ErrorIs(t, r.attach("a"), fs.ErrPermission)
		r.register(extension.Extension{Name: program, Policy: extension.Always, UID: user})
		require.NoError(t, r.attach("a"))
		require.Equal(t, verdict, r.verdict("a"))
		r.unregister(program)
		stop()
	}

	r.serve("root", &script{})
	require.NoError(t, os.Chmod(filepath.Dir(r.socket("root")), 0o755))
	require.ErrorContains(t, child{Role: "client", Socket: r.socket("root")}.run(t.Context(), attr), "EOF")
}

func TestHandOver(t *testing.T) {
	t.Parallel()
	socket, ended := filepath.Join(t.TempDir(), "socket"), make(chan error, 1)
	extensiontest.Start(t, socket, func(ctx context.Context, socket string) error {
		ended <- new(script).Serve(ctx, socket)
		return nil
	})
	extensiontest.Start(t, socket, new(script).Serve)
	require.ErrorIs(t, <-ended, extension.ErrReplaced)
	require.NoError(t, child{Role: "client", Socket: socket}.main())
	require.ErrorContains(t, new(script).Serve(t.Context(), filepath.Dir(socket)), "not a socket")
	require.ErrorContains(t, extension.Serve(t.Context(), extension.Server{}), "Socket or Prepare")
}

func TestGuestKit(t *testing.T) {
	testenv.InGuest(t)
	s := extensiontest.Subject{Serve: new(script).Serve, SkipLinked: true}
	if testenv.Scale(t, 1) == 1 {
		s.Attachments = []extension.Attachment{pod("a")}
	}
	extensiontest.Run(t, s)
}

// The attachments have one shape, and so one uniform answer, but their loaders keep different programs.
func TestGuestLoaderOmitsAnEntrypoint(t *testing.T) {
	testenv.InGuest(t)
	r := newRig(t, extension.Options{})
	attachWithout := func(name string, omitted ...string) error {
		a := extensiontest.Datapath(extension.Pod)
		a.Name, a.Load.Loader = name, func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
			for _, program := range omitted {
				delete(spec.Programs, program)
			}
			return ebpf.NewCollectionWithOptions(spec, o)
		}
		return r.Attach(t.Context(), a)
	}
	stop := r.add("guard", extension.Always, &script{Uniform: true, Deny: true})
	require.NoError(t, attachWithout("part", entry))
	require.NoError(t, attachWithout("whole"))
	require.Equal(t, drop, r.verdict("whole"))
	require.NoError(t, attachWithout("other part", "cil_from_container"))
	require.EqualValues(t, 2, r.health("guard").Instrument.Count, "an entry with more programs fits")

	stop()
	require.NoError(t, attachWithout("part"), "the entry of another attachment has the missing program")
	require.Equal(t, drop, r.verdict("part"))
}

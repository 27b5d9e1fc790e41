package extension_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The tests named TestBoth run with linked objects on this machine, and with slots in guests.
func TestInGuests(t *testing.T) {
	testenv.Guest(t) // before the files are built
	t.Parallel()
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			t.Parallel()
			o := guest.Options{
				Kernel: kernel, Modules: []string{"sch_ingress", "cls_bpf"}, Files: guestFiles(t),
				Env: guest.ScaledDown(t, kernel), Timeout: 20 * time.Minute,
			}
			if testenv.Scale(t, 1) > 1 {
				o.Timeout = 50 * time.Minute
			}

			pattern := "^Test(Both|Guest)"
			if kernel == "6.1" { // it does not have TCX
				pattern = "^Test(Guest(Lying|Own)|Both(FewCapabilities|RequiredIsDown|XDPAndCgroup))"
			}
			guest.Test(t, pattern, o)
		})
	}
}

// inGuest reports whether TestInGuests runs the test: alone, and with slots.
func inGuest() bool {
	return os.Getenv("CNIKIT_GUEST") != ""
}

const (
	guestObject = "/object.c"
	entry       = "cil_to_container"
	pass, drop  = 0, 2
)

type script = extensiontest.Extension

func must[T any](value T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		require.NoError(t, err)
		return value
	}
}

var compiled sync.Map

// object compiles testdata/object.c.
func object(t testing.TB, flags ...string) []byte { return compile(t, "object.c", flags...) }

// guestFiles returns the objects that the tests in a guest need.
func guestFiles(t testing.TB) map[string][]byte {
	files := map[string][]byte{guestObject: object(t), guestReleased: must(os.ReadFile(buildReleased(t)))(t)}
	for _, variant := range []string{plain, more, swapped} {
		files["/state.c"+variant] = compile(t, "state.c", strings.Fields(variant)...)
	}
	return files
}

func compile(t testing.TB, source string, flags ...string) []byte {
	if inGuest() {
		return must(os.ReadFile("/" + source + strings.Join(flags, "")))(t)
	}

	key := fmt.Sprint(source, flags)
	object, ok := compiled.Load(key)
	if !ok {
		object = datapathtest.CompileObject(t, "testdata/"+source, flags...)
		compiled.Store(key, object)
	}
	return object.([]byte)
}

// rig is a host with a source that the test changes.
type rig struct {
	*extension.Host
	t       testing.TB
	options extension.Options
	dir     string
	stop    func()
	link    bool

	mu      sync.Mutex
	list    []extension.Extension
	deliver func([]extension.Extension)
}

type sourceFunc func(context.Context, func([]extension.Extension)) error

func (f sourceFunc) Run(ctx context.Context, deliver func([]extension.Extension)) error {
	return f(ctx, deliver)
}

func newRig(t testing.TB, o extension.Options) *rig {
	o.Root = extensiontest.BPFFS(t) + "/host"
	r := &rig{t: t, dir: t.TempDir(), options: o, link: !inGuest()}
	r.options.Sources = append(o.Sources, sourceFunc(func(ctx context.Context, deliver func([]extension.Extension)) error {
		r.change(func() { r.deliver = deliver })
		<-ctx.Done()
		r.change(func() { r.deliver = nil })
		return nil
	}))
	r.start()
	return r
}

func (r *rig) start() { r.Host, r.stop = extensiontest.StartHost(r.t, r.options) }

func (r *rig) change(fn func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	fn()
	if r.deliver != nil {
		r.deliver(r.list)
	}
}

func (r *rig) socket(name string) string { return filepath.Join(r.dir, name, extension.SocketName) }

func (r *rig) register(e extension.Extension) {
	e.Socket, e.Link = r.socket(e.Name), r.link
	r.change(func() { r.list = append(r.without(e.Name), e) })
}

func (r *rig) unregister(name string) { r.change(func() { r.list = r.without(name) }) }

func (r *rig) without(name string) []extension.Extension {
	return slices.DeleteFunc(r.list, func(e extension.Extension) bool { return e.Name == name })
}

func (r *rig) serve(name string, s *script) (stop func()) {
	return extensiontest.Start(r.t, r.socket(name), s.Serve)
}

func (r *rig) add(name string, policy extension.Policy, s *script) (stop func()) {
	defer r.register(extension.Extension{Name: name, Policy: policy})
	return r.serve(name, s)
}

// server returns an extension with one program of testdata/object.c before the entrypoint.
func server(object []byte, program string) extension.Server {
	return extension.Server{
		Object: object, HostMaps: []string{"shared"},
		Prepare: func(context.Context, *extension.Request) (extension.Answer, error) {
			return extension.Answer{
				Uniform: true, Hooks: []extension.Hook{{Entrypoint: entry, Kind: datapath.Pre, Program: program}},
			}, nil
		},
	}
}

func (r *rig) serveOwn(name string, s extension.Server) (stop func()) {
	s.Socket = r.socket(name)
	return extensiontest.Start(r.t, s.Socket, func(ctx context.Context, _ string) error { return extension.Serve(ctx, s) })
}

// pod returns an attachment with one program.
func pod(name string) extension.Attachment {
	a := extensiontest.Datapath(extension.Pod)
	a.Name, a.Context.PodName = name, name
	delete(a.Spec.Programs, "cil_from_container")
	return a
}

func (r *rig) attach(name string) error { return r.Attach(r.t.Context(), pod(name)) }

func (r *rig) status(name string) extension.AttachmentStatus {
	for _, a := range r.Status().Attachments {
		if a.Name == name {
			return a
		}
	}
	return extension.AttachmentStatus{}
}

func (r *rig) health(name string) extension.Health {
	all := r.Status().Extensions
	return all[slices.IndexFunc(all, func(h extension.Health) bool { return h.Name == name })]
}

func (r *rig) summary(name string) string {
	s := r.status(name)
	text := string(s.State)
	for _, u := range s.Extensions {
		text += fmt.Sprintf(", %s %s", u.Name, u.State)
	}
	return text
}

func (r *rig) eventually(condition func() bool) {
	r.t.Helper()
	if !assert.Eventually(r.t, condition, 2*time.Minute, 10*time.Millisecond) {
		r.t.Fatal(r.Status())
	}
}

func (r *rig) await(name, summary string) {
	r.t.Helper()
	r.eventually(func() bool { return r.summary(name) == summary })
}

// hooks returns the hooks in the kernel, in their order.
func (r *rig) hooks(name string) string {
	var hooks []string
	for _, s := range must(r.List())(r.t) {
		for _, h := range s.Hooks {
			if s.Name == name && !h.Empty {
				hooks = append(hooks, h.Owner+"/"+h.Name)
			}
		}
	}
	return strings.Join(hooks, " ")
}

func (r *rig) collection(name string) *ebpf.Collection {
	return must(r.Collection(r.t.Context(), name))(r.t)
}

func (r *rig) verdict(name string) int {
	c := r.collection(name)
	defer c.Close()
	return int(datapathtest.Run(r.t, c.Programs[entry], make([]byte, 64)).Verdict)
}

func (r *rig) files(dir string) int {
	return len(must(os.ReadDir(filepath.Join(r.options.Root, dir)))(r.t))
}

// blamed returns the name of the extension that has caused an error.
func blamed(t testing.TB, err error) string {
	t.Helper()
	var failure *extension.Error
	require.ErrorAs(t, err, &failure)
	return failure.Extension
}

func before(others ...string) []extension.Hook {
	return []extension.Hook{{Kind: datapath.Pre, Before: others}}
}

package extension_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

func aliasedAttachment() extension.Attachment {
	a := extensiontest.Datapath(extension.Pod)
	a.Aliases = map[string]string{"cil_to_container": "in", "cil_from_container": "out"}
	return a
}

// Extensions for either name run at the same program, and one for all programs runs once.
func TestAliases(t *testing.T) {
	t.Parallel()
	all := map[string]*extensiontest.Extension{"every": {Uniform: true}}
	for _, name := range []string{"in", "cil_to_container", "neither"} {
		all[name] = &extensiontest.Extension{Hooks: []extension.Hook{{Entrypoint: name, Kind: datapath.Pre}}}
	}
	var list extension.Static
	for name, e := range all {
		socket := filepath.Join(t.TempDir(), "s")
		extensiontest.Start(t, socket, e.Serve)
		list = append(list, extension.Extension{Name: name, Socket: socket, Policy: extension.Always, Link: true})
	}
	h, _ := extensiontest.StartHost(t, extension.Options{Sources: []extension.Source{list}})
	require.NoError(t, h.Attach(t.Context(), aliasedAttachment()))
	c, err := h.Collection(t.Context(), "pod")
	require.NoError(t, err)
	defer c.Close()
	datapathtest.Run(t, c.Programs["cil_to_container"], make([]byte, 64))
	for name, e := range all {
		require.Equal(t, map[bool]uint64{true: 1}[name != "neither"], e.Runs(), name)
	}

	for want, aliases := range map[string]map[string]string{
		`no program "absent"`: {"absent": "a"},
		`alias "" of`:         {"cil_to_container": ""},
		`alias "a" of`:        {"cil_to_container": "a", "cil_from_container": "a"},
		`alias "cil_from_`:    {"cil_to_container": "cil_from_container"},
	} {
		a := aliasedAttachment()
		a.Aliases = aliases
		require.ErrorContains(t, h.Attach(t.Context(), a), want)
	}
}

// The extension hooks every program, but refuses one set of names in one phase.
func TestAliasesThatAnExtensionRefuses(t *testing.T) {
	t.Parallel()
	object, err := os.ReadFile("extensiontest/hooks.o")
	require.NoError(t, err)
	for _, refused := range []string{"in", "cil_to_container"} {
		for _, early := range []bool{true, false} {
			var failing atomic.Bool
			socket := filepath.Join(t.TempDir(), "s")
			extensiontest.Start(t, socket, func(ctx context.Context, socket string) error {
				return extension.Serve(ctx, extension.Server{
					Socket: socket, Object: object,
					Prepare: func(_ context.Context, r *extension.Request) (a extension.Answer, err error) {
						failing.Store(r.Programs[refused] != nil)
						if failing.Load() && early {
							return a, errors.New("unknown program")
						}
						for name := range r.Programs {
							a.Hooks = append(a.Hooks, extension.Hook{Entrypoint: name, Kind: datapath.Pre, Program: "tc_pre"})
						}
						return a, nil
					},
					Configure: func(context.Context, map[string]*ebpf.Map) error {
						if failing.Load() {
							return errors.New("unknown program")
						}
						return nil
					},
				})
			})
			h, _ := extensiontest.StartHost(t, extension.Options{Sources: []extension.Source{
				extension.Static{{Name: "x", Socket: socket, Policy: extension.Always, Link: true}},
			}})
			require.Equal(t, refused == "in" && !early, h.Attach(t.Context(), aliasedAttachment()) != nil)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			require.NoError(t, h.Wait(ctx, "pod"))
			cancel()
			require.Equal(t, extension.Attached, h.Status().Attachments[0].Extensions[0].State)
		}
	}
}

// After an upgrade of the host, a new pod gets the hooks of a required extension that is down.
func TestCacheOutlivesNewSectionsAndAliases(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "s")
	stop := extensiontest.Start(t, socket, (&extensiontest.Extension{Uniform: true}).Serve)
	h, _ := extensiontest.StartHost(t, extension.Options{Sources: []extension.Source{
		extension.Static{{Name: "x", Socket: socket, Policy: extension.Always, Link: true}},
	}})
	attach := func(a extension.Attachment, name, section string) {
		for _, p := range a.Spec.Programs {
			a.Name, p.SectionName = name, section
		}
		require.NoError(t, h.Attach(t.Context(), a))
	}
	attach(extensiontest.Datapath(extension.Pod), "early", "")
	stop()
	attach(aliasedAttachment(), "late", "tc/entry")
	require.Equal(t, extension.Cached, h.Status().Attachments[1].Extensions[0].State)
}

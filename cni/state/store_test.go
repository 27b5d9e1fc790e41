package state_test

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/state"
)

type value struct {
	Name string `json:"name"`
}

// rig is a directory, and the calls of Release.
type rig struct {
	state.Options[value]
	released []string
	refuse   string // the value whose Release fails
}

func newRig(t *testing.T) *rig {
	g := &rig{}
	g.Dir = filepath.Join(t.TempDir(), "state")
	g.Release = func(_ context.Context, a cni.Attachment, v value) error {
		if v.Name == g.refuse {
			return errors.New("busy")
		}
		g.released = append(g.released, a.ContainerID+" "+a.IfName+" "+v.Name)
		return nil
	}
	return g
}

type request = cni.Request[struct{}]

func (g *rig) of(network, container, ifName string) *state.Store[value] {
	return state.Of(&request{Network: network, ContainerID: container, IfName: ifName}, g.Options)
}

func (g *rig) sweep(t *testing.T, network string, valid ...cni.Attachment) error {
	return state.Of(&request{Command: cni.CommandGC, Network: network, Valid: valid}, g.Options).Sweep(t.Context())
}

func (g *rig) write(t *testing.T, name, content string) {
	require.NoError(t, os.MkdirAll(g.Dir, 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(g.Dir, name), []byte(content), 0o600))
}

func (g *rig) files() (names []string) {
	entries, _ := os.ReadDir(g.Dir)
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return names
}

func TestLifeOfAValue(t *testing.T) {
	g := newRig(t)
	s := g.of("net", "c1", "eth0")
	_, err := s.Load()
	require.ErrorIs(t, err, fs.ErrNotExist)
	require.NoError(t, s.Delete(t.Context()))
	require.NoError(t, g.sweep(t, "net"))
	require.NoDirExists(t, g.Dir)

	require.NoError(t, s.Save(value{"a"}))
	content, err := os.ReadFile(filepath.Join(g.Dir, "net@c1@eth0"))
	require.NoError(t, err)
	require.Equal(t, `{"version":1,"name":"a"}`, string(content))
	got, err := s.Load()
	require.NoError(t, err)
	require.Equal(t, value{"a"}, got)

	g.refuse = "a"
	require.EqualError(t, s.Delete(t.Context()), "release eth0 of c1: busy")
	g.refuse = ""
	for range 2 {
		require.NoError(t, s.Delete(t.Context()))
	}
	require.Equal(t, []string{"c1 eth0 a"}, g.released)
	require.Empty(t, g.files())
}

func TestFailedAdd(t *testing.T) {
	g := newRig(t)
	add := func(name string, outcome error) error {
		_, err := cnitest.Invoke(t, cni.Plugin[struct{}]{
			Add: func(_ context.Context, r *request) (*cni.Result, error) {
				require.NoError(t, state.Of(r, g.Options).Save(value{"draft"}))
				require.NoError(t, state.Of(r, g.Options).Save(value{name}))
				return &cni.Result{}, outcome
			},
			Del: cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}],
			Status: cni.Ready[struct{}],
		}.Handler(), cni.Invocation{Config: []byte(`{"name": "net", "type": "t"}`)})
		return err
	}
	failure := errors.New("failure")
	require.ErrorIs(t, add("first", failure), failure)
	require.Equal(t, []string{"c1 eth0 first"}, g.released)
	require.Empty(t, g.files())

	require.NoError(t, add("second", nil))
	require.ErrorIs(t, add("repeated", failure), failure)
	require.Len(t, g.released, 1, "the attachment that works is not released")
	require.Len(t, g.files(), 1)
}

func TestSweep(t *testing.T) {
	long := strings.Repeat("x", 300)
	for _, network := range []string{"net", long[:200], long} {
		g := newRig(t)
		g.refuse = "busy"
		for container, name := range map[string]string{"a": "busy", "b": "stale", "c": "valid", long: "stale"} {
			require.NoError(t, g.of(network, container, "e@0").Save(value{name}))
		}
		require.NoError(t, g.of(network+"2", "b", "e@0").Save(value{"other"}))
		g.write(t, "unrelated", "")
		require.ErrorContains(t, g.sweep(t, network, cni.Attachment{ContainerID: "c", IfName: "e@0"}), "busy")
		require.ElementsMatch(t, []string{"b e@0 stale", long + " e@0 stale"}, g.released)
		require.Len(t, g.files(), 4)
		require.ErrorContains(t, g.of(network, "c", "e@0").Sweep(t.Context()), "only GC")
	}
}

func TestDamage(t *testing.T) {
	for _, content := range []string{"", `{"name":`, "\x00\x00", "null", "[]", `{"name":1}`, `{"version":0}`} {
		g := newRig(t)
		s := g.of("net", "c1", "eth0")
		for _, remove := range []func() error{
			func() error { return s.Delete(t.Context()) }, func() error { return g.sweep(t, "net") },
		} {
			g.write(t, "net@c1@eth0", content)
			_, err := s.Load()
			require.ErrorIs(t, err, state.ErrDamaged, content)
			require.NoError(t, remove())
			require.Empty(t, g.files())
		}
		require.Empty(t, g.released)
		g.write(t, "net@c1@eth0", content)
		require.NoError(t, s.Save(value{"a"}))
	}
}

func TestVersions(t *testing.T) {
	g := newRig(t)
	g.Version = 2
	g.write(t, "net@c1@eth0", `{"title":"old"}`)
	_, err := g.of("net", "c1", "eth0").Load()
	require.ErrorIs(t, err, state.ErrVersion)
	g.Upgrade = func(version int, content []byte) (value, error) {
		require.Equal(t, 1, version)
		var old struct{ Title string }
		err := json.Unmarshal(content, &old)
		return value{old.Title}, err
	}
	s := g.of("net", "c1", "eth0")
	require.NoError(t, s.Delete(t.Context()))
	require.Equal(t, []string{"c1 eth0 old"}, g.released)

	g.write(t, "net@c1@eth0", `{"version":3,"name":["later"]}`)
	require.ErrorIs(t, s.Save(value{}), state.ErrVersion)
	require.ErrorIs(t, s.Delete(t.Context()), state.ErrVersion)
	gone := &request{Network: "net", ContainerID: "c1", IfName: "eth0", NetNS: cni.NetNS{Gone: true}}
	require.NoError(t, state.Of(gone, g.Options).Delete(t.Context()))
	require.Empty(t, g.files())
}

func TestStatus(t *testing.T) {
	g := newRig(t)
	require.NoError(t, g.of("net", "", "").Status())
	require.Empty(t, g.files())
	g.write(t, "file", "")
	g.Dir = filepath.Join(g.Dir, "file", "below")
	require.Equal(t, cni.CodeNotAvailable, cni.AsError(g.of("net", "", "").Status()).Code)
	require.NoError(t, g.of("net", "c1", "eth0").Delete(t.Context()), "an ADD cannot have saved anything")
}

func roundTrip[T any](t *testing.T, v T) error {
	s := state.Of(&request{Network: "net", ContainerID: "c1", IfName: "eth0"}, state.Options[T]{Dir: t.TempDir()})
	if err := s.Save(v); err != nil {
		return err
	}
	got, err := s.Load()
	require.Equal(t, v, got)
	return err
}

func TestInput(t *testing.T) {
	require.NoError(t, roundTrip(t, map[string]string{"a": "b"}))
	require.NoError(t, roundTrip(t, struct{}{}))
	require.NoError(t, roundTrip(t, struct{ N uint64 }{1<<64 - 1}))
	require.ErrorContains(t, roundTrip(t, []string{"a"}), "is not a JSON object")
	require.ErrorContains(t, roundTrip(t, struct{ Version string }{}), `field "Version"`)

	g := newRig(t)
	require.ErrorContains(t, g.of("../net", "c1", "eth0").Save(value{}), `name="../net"`)
	require.ErrorContains(t, g.of("net", "c/1", "eth0").Save(value{}), `CNI_CONTAINERID="c/1"`)
	require.ErrorContains(t, g.of("net", "c1", "../e").Save(value{}), `CNI_IFNAME="../e"`)
	g.Dir = "state"
	require.ErrorContains(t, g.of("net", "c1", "eth0").Save(value{}), "is not absolute")
}

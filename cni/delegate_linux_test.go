package cni_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/callbacks"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// metaPlugin returns a plugin whose DEL and GC run the DEL of a delegate, and that delegate.
func metaPlugin(t *testing.T, allowHost bool) (plugin, *scripted) {
	s := &scripted{t: t, answer: success}
	p := testPlugin()
	p.AllowHostNetNS, p.Delegates = allowHost, s
	p.Del = func(ctx context.Context, r *request) error { return r.Delegate("inner").Del(ctx) }
	p.GC = p.Del
	return p, s
}

func TestNetNSOfDelegateDel(t *testing.T) {
	dir := t.TempDir()
	file, missing := filepath.Join(dir, "file"), filepath.Join(dir, "missing")
	require.NoError(t, os.WriteFile(file, nil, 0o600))

	for name, c := range map[string]struct {
		path      string
		allowHost bool
		want      string
	}{
		"the host's":                        {path: ownNetNS},
		"the host's, with AllowHostNetNS":   {path: ownNetNS, allowHost: true, want: ownNetNS},
		"a plain file":                      {path: file},
		"a plain file, with AllowHostNetNS": {path: file, allowHost: true},
		"a directory":                       {path: dir},
		"a path below a file":               {path: filepath.Join(file, "below")},
		"a namespace of another kind":       {path: "/proc/self/ns/mnt"},
		"a missing path":                    {path: missing, want: missing},
		"the null device":                   {path: os.DevNull, want: os.DevNull},
		"the path of cnitest.Invoke":        {path: names.NoNetNS, want: names.NoNetNS},
		"none":                              {},
	} {
		for _, command := range []string{"DEL", "GC"} {
			t.Run(name+"/"+command, func(t *testing.T) {
				p, s := metaPlugin(t, c.allowHost)
				run(p, environment(command, "CNI_NETNS="+c.path), network("1.1.0")).succeeded(t, "")
				assert.Equal(t, []string{"DEL inner"}, s.calls)
				assert.Equal(t, c.want, s.last.NetNS)
			})
		}
	}

	t.Run("the host's, for delegates with their own configuration", func(t *testing.T) {
		p, s := metaPlugin(t, false)
		p.Del = func(ctx context.Context, r *request) error {
			options := cni.DelegateOptions{Config: []byte(`{"type": "inner"}`), IfName: "net1"}
			return cni.Delegates{r.DelegateWith("", options)}.Del(ctx)
		}
		run(p, environment("DEL"), network("1.1.0")).succeeded(t, "")
		assert.Equal(t, []string{"DEL inner"}, s.calls)
		assert.Empty(t, s.last.NetNS)
	})
}

// invoke.DelegateDel passes the process's environment to its delegate.
func TestEnvironmentOfAnExecutablesDel(t *testing.T) {
	dir := t.TempDir()
	file, missing := filepath.Join(dir, "file"), filepath.Join(dir, "missing")
	require.NoError(t, os.WriteFile(file, nil, 0o600))

	for name, c := range map[string]struct {
		path, want        string
		allowHost, daemon bool
	}{
		"the host's":                      {path: ownNetNS},
		"a plain file":                    {path: file},
		"a missing path":                  {path: missing, want: missing},
		"the host's, with AllowHostNetNS": {path: ownNetNS, allowHost: true, want: ownNetNS},
		"in a process that serves others": {path: ownNetNS, daemon: true, want: ownNetNS},
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv("CNI_NETNS", c.path)
			got := "no call"
			p, _ := metaPlugin(t, c.allowHost)
			p.Del = func(context.Context, *request) error {
				got = os.Getenv("CNI_NETNS")
				return nil
			}

			ctx := t.Context()
			if !c.daemon {
				ctx = callbacks.WithHistory(ctx) // as in cni.Main
			}
			process := cni.Process{Env: environment("DEL", "CNI_NETNS="+c.path), Stdin: strings.NewReader(network("1.1.0"))}
			require.Zero(t, process.Run(ctx, p.Handler()))
			assert.Equal(t, c.want, got)
		})
	}
}

func TestDelegateDelGetsTheContainersNetNS(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close()

	p, s := metaPlugin(t, false)
	run(p, environment("DEL", "CNI_NETNS="+ns.Path()), network("1.1.0")).succeeded(t, "")
	assert.Equal(t, ns.Path(), s.last.NetNS)
}

// A container can die during its ADD, and its path can lead elsewhere by the time of the undo.
func TestNetNSOfDelegateUndo(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close()

	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))

	for name, c := range map[string]struct {
		leadsTo string
		passed  bool
	}{
		"the container's": {ns.Path(), true},
		"nowhere":         {"/proc/4194305/ns/net", true},
		"the host's":      {"/proc/thread-self/ns/net", false},
		"a plain file":    {file, false},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "netns")
			require.NoError(t, os.Symlink(ns.Path(), path))

			p, s := metaPlugin(t, false)
			p.Add = func(ctx context.Context, r *request) (*cni.Result, error) {
				_, err := r.Delegate("inner").Add(ctx)
				assert.NoError(t, err)
				assert.NoError(t, os.Remove(path))
				assert.NoError(t, os.Symlink(c.leadsTo, path))
				return nil, errors.New("the container has died")
			}
			run(p, environment("ADD", "CNI_NETNS="+path), network("1.1.0")).failed(t)

			assert.Equal(t, []string{"ADD inner", "DEL inner"}, s.calls)
			if c.passed {
				assert.Equal(t, path, s.last.NetNS)
			} else {
				assert.Empty(t, s.last.NetNS)
			}
		})
	}
}

package cnitest_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// runVariable makes the test binary run a failing test: "strict", "lenient",
// "racing" or "escaping".
const runVariable = "CNITEST_RUN"

// flawed breaks version/echo, a "must" case, and version/known, a "should" case.
func flawed() cni.Handler { return listing(`"0.4.0", "1.0.0", "1.1.0", "7.0.0"`) }

// listing answers VERSION with these members of a JSON list.
func listing(versions string) cni.Handler {
	return handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command == cni.CommandVersion {
			out = []byte(`{"cniVersion": "1.1.0", "supportedVersions": [` + versions + `]}`)
		}
		return out, err
	}}
}

// losing fails at its first ADD, as if it had lost a race.
func losing() cni.Handler {
	var calls atomic.Int32
	return handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command == cni.CommandAdd && calls.Add(1) == 1 {
			return nil, errors.New("the other was faster")
		}
		return out, err
	}}
}

// TestRun runs the test binary with a flawed plugin, and checks its output.
func TestRun(t *testing.T) {
	if mode := os.Getenv(runVariable); mode != "" {
		run, plugin := "^version/", flawed()
		if mode == "racing" {
			run, plugin = "^concurrency/add$", losing()
		}
		if mode == "escaping" {
			plugin = listing(`"1.1.0", ` + escapes)
		}
		cnitest.Run(t, cnitest.Target{
			Config: []byte(`{"name": "net", "type": "passing"}`), Profile: cnitest.ProfileChained, Handler: plugin,
		}, cnitest.Options{Run: run, Strict: mode == "strict"})
		return
	}
	testenv.NetAdmin(t)
	for _, mode := range []string{"lenient", "strict"} {
		t.Run(mode, func(t *testing.T) {
			out, err := runAgain(t, mode, "5", "^TestRun$")
			require.Error(t, err)
			require.Contains(t, out, "seed 5\n")
			require.Contains(t, out, "--- FAIL: TestRun/version/echo")
			require.Contains(t, out, "to rerun this case: CNITEST_SEED=5 go test -run '^TestRun$/^version$/^echo$'\n")
			if mode == "strict" {
				require.Contains(t, out, "--- FAIL: TestRun/version/known")
				return
			}
			require.NotContains(t, out, "--- FAIL: TestRun/version/known")
			require.Contains(t, out, "these warnings would fail the test with Options.Strict: version/known\n")
		})
	}
	t.Run("one case", func(t *testing.T) {
		out, err := runAgain(t, "lenient", "5", "^TestRun$/^version$/^known$")
		require.NoError(t, err)
		require.NotContains(t, out, "version/echo")
	})
	t.Run("a race", func(t *testing.T) {
		out, err := runAgain(t, "racing", "5", "^TestRun$")
		require.Error(t, err)
		require.Contains(t, out, "/^add$'\n")
		require.Contains(t, out, "a seed cannot reproduce a race: run it several times\n")
	})
	t.Run("versions with escapes", func(t *testing.T) {
		out, err := runAgain(t, "escaping", "5", "^TestRun$/^version$/^known$", "-test.v")
		require.NoError(t, err, out)
		require.Contains(t, out, "versions [1.1.0 ")
		requireHarmless(t, out)
	})
	t.Run("bad seed", func(t *testing.T) {
		out, err := runAgain(t, "lenient", "five", "^TestRun$")
		require.Error(t, err)
		require.Contains(t, out, "variable CNITEST_SEED=five: is not a number")
	})
}

// escapes is a JSON string with a command for a terminal and a command for a CI system.
const escapes = `"\u001b[2J\n::error::x"`

func requireHarmless(t *testing.T, text string) {
	t.Helper()
	require.NotContains(t, text, "\x1b")
	require.NotRegexp(t, `(?m)^\s*::`, text)
}

// cnisanity prints this error, and Run logs it.
func TestErrorEscapesUnknownVersions(t *testing.T) {
	testenv.NetAdmin(t)
	_, err := cnitest.Examine(t.Context(), cnitest.Target{
		Config: []byte(`{"type": "passing"}`), Handler: listing(escapes),
	}, cnitest.Options{Run: "^version/known$"})
	require.ErrorContains(t, err, "error::x")
	requireHarmless(t, err.Error())
}

func runAgain(t *testing.T, mode, seed, pattern string, flags ...string) (string, error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], append(flags, "-test.run="+pattern)...)
	cmd.Env = append(os.Environ(), runVariable+"="+mode, "CNITEST_SEED="+seed)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// TestStrictReport checks that warnings become broken rules, and that the summary does
// not contain warnings.
func TestStrictReport(t *testing.T) {
	o := cnitest.Options{Run: "^version/known$", Seed: 1}
	require.Equal(t, cnitest.Warned, examine(t, flawed(), o).Verdict())
	o.Strict = true
	r := examine(t, flawed(), o)
	require.Equal(t, cnitest.Broken, r.Verdict())
	var text bytes.Buffer
	require.NoError(t, r.WriteText(&text, cnitest.TextOptions{}))
	require.Contains(t, text.String(), "breaks recommended rules")
}

func newLifecycle(t *testing.T, h cni.Handler) *cnitest.Lifecycle {
	t.Helper()
	testenv.NetAdmin(t)
	return cnitest.NewLifecycle(t, cnitest.Target{
		Config: []byte(`{"name": "net", "type": "passing"}`), Profile: cnitest.ProfileChained, Handler: h,
	})
}

func TestLifecycle(t *testing.T) {
	l := newLifecycle(t, passing())
	result, err := l.Run()
	require.NoError(t, err)
	require.Len(t, result.Interfaces, 2)
	require.Equal(t, "eth0", result.Interfaces[1].Name)
	require.Contains(t, look(t, l.Container()).String(), "link eth0 veth")
	require.NoError(t, l.Status())
	require.NoError(t, l.GC(true))
	require.NoError(t, l.Vanish())
	require.NoError(t, l.Del(), "the namespace is gone")
	cnitest.Golden(t, "testdata/lifecycle.json", result)
}

// TestVanishNamesOpenHandles checks that the error names handles that the test forgot to
// close.
func TestVanishNamesOpenHandles(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for want, open := range map[string]func(n *cnitest.Namespace) (io.Closer, error){
		"a handle on it": func(n *cnitest.Namespace) (io.Closer, error) { return cnitest.OpenNamespace(n.Path()) },
		"a socket in it": func(n *cnitest.Namespace) (socket io.Closer, err error) {
			err = n.Do(func() error {
				socket, err = (&net.ListenConfig{}).ListenPacket(t.Context(), "udp", ":0")
				return err
			})
			return socket, err
		},
	} {
		t.Run(want, func(t *testing.T) {
			l := newLifecycle(t, passing())
			_, err := l.Add()
			require.NoError(t, err)
			held, err := open(l.Container())
			require.NoError(t, err)
			defer func() { require.NoError(t, held.Close()) }()
			require.ErrorContains(t, l.Vanish(), want+fmt.Sprintf(", of process %d (", os.Getpid()))
		})
	}
}

func TestLifecycleFindsLeftovers(t *testing.T) {
	t.Parallel()
	testenv.NetAdmin(t)
	var l *cnitest.Lifecycle
	calls := 0
	littering := handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command == cni.CommandAdd {
			calls++
			require.NoError(t, os.WriteFile(filepath.Join(l.Dir(), "left"+string(rune('0'+calls))), nil, 0o600))
		}
		return out, err
	}}
	l = cnitest.NewLifecycle(t, cnitest.Target{
		Config: []byte(`{"name": "net", "type": "passing"}`), Profile: cnitest.ProfileChained, Handler: littering,
	})
	_, err := l.Run()
	require.ErrorContains(t, err, "{{dir}}/left2")
	require.NotContains(t, err.Error(), "left1", "the leftovers of the first container may be shared")
}

func TestLifecycleReturnsThePluginsError(t *testing.T) {
	refusing := handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command == cni.CommandCheck {
			return nil, cni.Errorf(cni.CodeTryAgain, "not now")
		}
		return out, err
	}}
	l := newLifecycle(t, refusing)
	_, err := l.Run()
	require.ErrorContains(t, err, "CHECK: not now")
	var e *cni.Error
	require.ErrorAs(t, err, &e)
	require.Equal(t, cni.CodeTryAgain, e.Code)
}

func TestGolden(t *testing.T) {
	file := filepath.Join(t.TempDir(), "sub", "result.json")
	r := &cni.Result{CNIVersion: "1.0.0", Interfaces: []cni.Interface{
		{Name: "cni0", MAC: "02:00:00:00:00:01"},
		{Name: "veth123", MAC: "02:00:00:00:00:02"},
		{Name: "eth0", MAC: "02:00:00:00:00:03", Sandbox: "/run/netns/x"},
	}}
	t.Setenv(cnitest.GoldenUpdate, "1")
	cnitest.Golden(t, file, r)
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.JSONEq(t, `{"cniVersion": "1.0.0", "interfaces": [
		{"name": "cni0", "mac": "mac-1"}, {"name": "veth-1", "mac": "mac-2"}, {"name": "eth0", "mac": "mac-3", "sandbox": "netns-1"}]}`, string(text))
	t.Setenv(cnitest.GoldenUpdate, "")
	r.Interfaces[2].Sandbox, r.Interfaces[1].Name = "/run/netns/y", "veth456"
	cnitest.Golden(t, file, r)

	r.Interfaces[0].Name = "cni1"
	recorded := &recorder{TB: t}
	cnitest.Golden(recorded, file, r)
	require.True(t, recorded.failed)
}

// recorder is a test that records an error instead of failing.
type recorder struct {
	testing.TB
	failed bool
}

func (r *recorder) Errorf(string, ...any) { r.failed = true }

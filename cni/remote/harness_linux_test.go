package remote_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/cni/remote/server"
)

// The tests of this package also test package server: each side needs the other.

const (
	patience = time.Minute
	brief    = 30 * time.Millisecond // a time limit that a test lets expire

	add, del, check, status, gc = cni.CommandAdd, cni.CommandDel, cni.CommandCheck, cni.CommandStatus, cni.CommandGC

	result = `{"cniVersion":"1.1.0","interfaces":[{"name":"br0"},{"name":"veth0"},{"name":"eth0","mac":"02:00:00:00:00:01","sandbox":"/absent/netns"}],` +
		`"ips":[{"interface":2,"address":"10.1.0.2/24"}]}`
	withResult = `"prevResult":` + result
	noneValid  = `"cni.dev/valid-attachments":[]`
)

type handlerFunc func(context.Context, cni.Invocation) ([]byte, error)

func (f handlerFunc) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	return f(ctx, inv)
}

// newClient returns a patient client of an agent that has never run.
func newClient(t testing.TB) remote.Client {
	return remote.Client{Socket: filepath.Join(t.TempDir(), "agent", "agent.sock"), Wait: patience}
}

func hasty(c remote.Client) remote.Client {
	c.Wait, c.Timeout = brief, brief
	return c
}

// invocation returns a command for the network "pods", with further members of the configuration.
func invocation(command cni.Command, container string, members ...string) cni.Invocation {
	config := `{"cniVersion":"1.1.0","name":"pods","type":"test"`
	for _, m := range members {
		config += "," + m
	}
	inv := cni.Invocation{Command: command, Config: []byte(config + "}")}
	if command != status && command != gc {
		inv.ContainerID, inv.IfName, inv.NetNS = container, "eth0", "/absent/netns"
	}
	return inv
}

func call(t testing.TB, h cni.Handler, command cni.Command, container string, members ...string) error {
	_, err := h.Handle(t.Context(), invocation(command, container, members...))
	return err
}

func requireCode(t testing.TB, err error, code cni.Code, text string) {
	t.Helper()
	require.ErrorContains(t, err, text)
	require.IsType(t, &cni.Error{}, err)
	require.Equal(t, code, cni.AsError(err).Code, err)
}

// start runs an agent at the client's socket until stop or the end of the test.
func start(t testing.TB, c remote.Client, s server.Server) (stop func()) {
	s.Socket = c.Socket
	if s.Grace == 0 {
		s.Grace = patience
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := background(func() error { return s.Run(ctx) })
	stop = sync.OnceFunc(func() {
		cancel()
		require.NoError(t, <-ended)
	})
	t.Cleanup(stop)
	awaitAgent(t, c.Socket)
	return stop
}

func awaitAgent(t testing.TB, socket string) { await(t, func() bool { return listens(socket) }) }

func listens(socket string) bool {
	conn, err := wire.Dial(socket)
	return err == nil && conn.Close() == nil
}

func await(t testing.TB, done func() bool) {
	t.Helper()
	require.Eventually(t, done, patience, 5*time.Millisecond)
}

func background(fn func() error) <-chan error {
	done := make(chan error, 1)
	go func() { done <- fn() }()
	return done
}

// files returns the paths in a directory, which may be absent.
func files(dir string) (paths []string) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		paths = append(paths, filepath.Join(dir, e.Name()))
	}
	return paths
}

func queued(c remote.Client) []string { return files(c.Socket + ".queue") }

// recorder is a plugin that records its invocations and then runs a function, if it has one.
type recorder struct {
	then func(context.Context, cni.Invocation) error

	mu  sync.Mutex
	got []cni.Invocation
}

func (r *recorder) Handle(ctx context.Context, inv cni.Invocation) (out []byte, err error) {
	inv.Log = nil
	r.mu.Lock()
	r.got = append(r.got, inv)
	r.mu.Unlock()
	if r.then != nil {
		err = r.then(ctx, inv)
	}
	if err == nil && inv.Command == add {
		out = []byte(result)
	}
	return out, err
}

func (r *recorder) invocations() []cni.Invocation {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.got)
}

// calls returns "ADD a" and so on.
func (r *recorder) calls() (calls []string) {
	for _, inv := range r.invocations() {
		calls = append(calls, fmt.Sprint(inv.Command, " ", inv.ContainerID))
	}
	return calls
}

func (r *recorder) await(t testing.TB, call string) {
	t.Helper()
	await(t, func() bool { return slices.Contains(r.calls(), call) })
}

// hanging returns a recorder that ignores the context in one call, until release.
func hanging(t testing.TB, command cni.Command, container string) (r *recorder, release func()) {
	held, release := context.WithCancel(t.Context())
	return &recorder{then: func(_ context.Context, inv cni.Invocation) error {
		if inv.Command == command && inv.ContainerID == container {
			<-held.Done()
		}
		return nil
	}}, release
}

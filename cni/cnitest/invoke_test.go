package cnitest_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// A test that needs neither root nor Linux. The plugin here is cnikit-ipam.
func ExampleInvoke() {
	_ = func(t *testing.T) {
		config := fmt.Appendf(nil, `{"ipam": {"subnet": "10.1.0.0/24", "dataDir": %q}}`, t.TempDir())
		result, err := cnitest.Invoke(t, plugin.Plugin().Handler(), cni.Invocation{Config: config})
		if err != nil || result.IPs[0].Address.String() != "10.1.0.2/24" {
			t.Fatal(result, err)
		}
	}
}

type invokedConfig struct {
	MTU           int
	RuntimeConfig struct{ MAC string }
}

type invokedRequest = cni.Request[invokedConfig]

// invoked returns a plugin that calls fn for each command, and has an IPAM plugin "addresses".
func invoked(fn func(context.Context, *invokedRequest) (*cni.Result, error)) cni.Handler {
	other := func(ctx context.Context, r *invokedRequest) error {
		_, err := fn(ctx, r)
		return err
	}
	addresses := &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{
		cni.CommandAdd: {Stdout: `{"ips": [{"address": "10.1.0.2/24"}]}`},
	}}
	return cni.Plugin[invokedConfig]{
		Add: fn, Del: other, Check: other, Status: other, GC: other, Delegates: cni.Builtin{"addresses": addresses},
	}.Handler()
}

func TestInvokeHasDefaultsForEachCommand(t *testing.T) {
	var got *invokedRequest
	handler := invoked(func(_ context.Context, r *invokedRequest) (*cni.Result, error) {
		got = r
		return &cni.Result{}, nil
	})
	for command, want := range map[cni.Command]string{
		"":                "ADD c1 eth0 {" + cnitest.NoNetNS + " false}",
		cni.CommandCheck:  "CHECK c1 eth0 {" + cnitest.NoNetNS + " false}",
		cni.CommandDel:    "DEL c1 eth0 {" + cnitest.NoNetNS + " true}",
		cni.CommandStatus: "STATUS   { false}",
		cni.CommandGC:     "GC   { true}",
	} {
		result, err := cnitest.Invoke(t, handler, cni.Invocation{Command: command})
		require.NoError(t, err, command)
		require.Equal(t, command == "", result != nil)
		require.Equal(t, want, fmt.Sprintf("%s %s %s %v", got.Command, got.ContainerID, got.IfName, got.NetNS))
		require.Equal(t, []string{"1.1.0", "test", "plugin"}, []string{got.CNIVersion, got.Network, got.Type})
	}
}

func TestInvokePassesTheRequestOn(t *testing.T) {
	handler := invoked(func(ctx context.Context, r *invokedRequest) (*cni.Result, error) {
		result, err := r.Delegate("addresses").Add(ctx)
		if err != nil {
			return nil, err
		}
		pod, _ := r.Args.Get("K8S_POD_NAME")
		result.DNS.Search = []string{r.PrevResult.DNS.Domain, pod, r.Network, r.IfName, r.Config.RuntimeConfig.MAC}
		return result, nil
	})
	result, err := cnitest.Invoke(t, handler, cni.Invocation{IfName: "net1", Args: "K8S_POD_NAME=web", Config: []byte(
		`{"cniVersion": "1.0.0", "name": "lan", "runtimeConfig": {"mac": "m"}, "prevResult": {"dns": {"domain": "d"}}}`)})
	require.NoError(t, err)
	require.JSONEq(t, `{"cniVersion": "1.0.0", "ips": [{"address": "10.1.0.2/24"}],
		"dns": {"search": ["d", "web", "lan", "net1", "m"]}}`, result.String())
}

func TestInvokeReturnsTheErrorAfterTheUndo(t *testing.T) {
	undone, failure := false, errors.New("failure")
	handler := invoked(func(_ context.Context, r *invokedRequest) (*cni.Result, error) {
		r.Undo("step", func(context.Context) error { undone = true; return nil })
		return nil, cni.Errorf(cni.CodeTryAgain, "%w", failure)
	})
	for config, code := range map[string]cni.Code{
		`{"mtu": "large"}`: cni.CodeInvalidConfig, `{"mtu":`: cni.CodeDecode, `{}`: cni.CodeTryAgain,
	} {
		undone = false
		_, err := cnitest.Invoke(t, handler, cni.Invocation{Config: []byte(config)})
		var e *cni.Error
		require.ErrorAs(t, err, &e)
		require.Equal(t, code, e.Code, config)
		require.Equal(t, code == cni.CodeTryAgain, undone)
		require.Equal(t, undone, errors.Is(err, failure))
	}
}

// stoppedTest records why a test ends.
type stoppedTest struct {
	testing.TB
	reason chan string
}

func (s stoppedTest) Fatalf(format string, args ...any) {
	s.reason <- fmt.Sprintf(format, args...)
	runtime.Goexit()
}

// outcomeOf returns the reason for which Invoke fails the test, or else its error.
func outcomeOf(t *testing.T, handler cni.Handler, inv cni.Invocation) string {
	s := stoppedTest{t, make(chan string, 1)}
	go func() {
		_, err := cnitest.Invoke(s, handler, inv)
		s.reason <- fmt.Sprint("returned ", err)
	}()
	return <-s.reason
}

func TestInvokeFailsATestThatNeedsANamespace(t *testing.T) {
	handler := invoked(func(_ context.Context, r *invokedRequest) (*cni.Result, error) {
		_, err := netif.Open(r.NetNS.Path)
		return nil, fmt.Errorf("open the container: %w", err)
	})
	want := "use cnitest.NewLifecycle"
	require.Contains(t, outcomeOf(t, handler, cni.Invocation{NetNS: "/run/netns/pod"}), want)
	if runtime.GOOS != "linux" {
		want = errors.ErrUnsupported.Error()
	}
	require.Contains(t, outcomeOf(t, handler, cni.Invocation{}), want)
}

// The test's own namespace stands for the machine.
func TestInvokeKeepsAPluginAwayFromTheMachine(t *testing.T) {
	cnitest.Need(t, "bridge")
	machine, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, machine.Remove()) })
	before, err := machine.State()
	require.NoError(t, err)
	handler := invoked(func(context.Context, *invokedRequest) (*cni.Result, error) {
		node, err := netif.Current()
		if err != nil {
			return nil, err
		}
		defer node.Close()
		_, _, err = node.EnsureBridge(netif.Bridge{Name: "br0"})
		return &cni.Result{}, err
	})
	require.NoError(t, machine.Do(func() error {
		_, err := cnitest.Invoke(t, handler, cni.Invocation{})
		return err
	}))
	after, err := machine.State()
	require.NoError(t, err)
	require.Equal(t, before, after)
}

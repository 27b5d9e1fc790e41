package remote_test

import (
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestOnlyAllowedVariablesCross(t *testing.T) {
	c, r := newClient(t), &recorder{}
	c.Socket = filepath.Join(filepath.Dir(c.Socket), strings.Repeat("long", 40), "agent.sock")
	stop := start(t, c, server.Server{Plugin: r})
	inv := invocation(add, "a", "\n \"n\": 123456789012345678901234567890, \"s\": \"<ü>\"")
	inv.Args, inv.Path = "A=b c&d=%+\r\n;B=\xff", []string{"/a", "/b c"}
	inv.Env = []string{"SECRET=1", "CNI_NETNS_OVERRIDE=1", "TRACEPARENT=00", "TRACESTATE=a=1,b=2", "BAGGAGE=c=3"}
	out, err := remote.Handler(c.Socket).Handle(t.Context(), inv)
	require.NoError(t, err)
	require.Equal(t, result, string(out))
	want := inv
	want.Env = []string{"TRACEPARENT=00", "TRACESTATE=a=1,b=2"}
	require.Equal(t, want, r.invocations()[0])

	stop()
	start(t, c, server.Server{Plugin: r, Path: []string{"/host/bin"}, Env: []string{"PATH=/bin"}})
	c.Env = []string{"BAGGAGE", "TRACEPARENT"}
	_, err = c.Handler().Handle(t.Context(), inv)
	require.NoError(t, err)
	want.Env, want.Path = append(want.Env, "BAGGAGE=c=3", "PATH=/bin"), []string{"/host/bin"}
	require.Equal(t, want, r.invocations()[1])
}

func TestErrorOfHandlerArrivesOnce(t *testing.T) {
	want := &cni.Error{CNIVersion: "1.1.0", Code: cni.CodeTryAgain, Msg: "busy", Details: "very"}
	c, r := newClient(t), &recorder{then: func(context.Context, cni.Invocation) error { return want }}
	start(t, c, server.Server{Plugin: r})
	for _, command := range []cni.Command{add, del, status, gc} {
		require.Equal(t, want, call(t, c.Handler(), command, "a"))
	}
	require.Equal(t, want, call(t, c.Handler(), check, "a", `"agent":{"vital":true}`))
	require.Len(t, r.calls(), 5)
	require.Empty(t, queued(c), "the runtime repeats a failed DEL")
}

func TestAgentAway(t *testing.T) {
	for text, prepare := range map[string]func(remote.Client){
		"no such file":       func(remote.Client) {},
		"connection refused": func(c remote.Client) { start(t, c, server.Server{Plugin: &recorder{}})() },
		"did not answer":     func(c remote.Client) { listen(t, c) }, // frozen
	} {
		c := hasty(newClient(t))
		prepare(c)
		for command, code := range map[cni.Command]cni.Code{add: 11, gc: 11, status: 50} {
			err := call(t, c.Handler(), command, "a")
			requireCode(t, err, code, text)
			require.ErrorContains(t, err, "the node agent at "+c.Socket)
		}
		requireCode(t, call(t, c.Handler(), status, "", `"agent":{"vital":true}`), 51, text)
		requireCode(t, call(t, c.Handler(), check, "a", `"agent":{"vital":true}`), 51, text)
		require.NoError(t, call(t, c.Handler(), del, "a"))
		require.Len(t, queued(c), 1)
	}
	out, err := remote.Client{Versions: []string{"1.0.0"}}.Handler().Handle(t.Context(),
		invocation(cni.CommandVersion, ""))
	require.NoError(t, err)
	require.JSONEq(t, `{"cniVersion":"1.1.0","supportedVersions":["1.0.0"]}`, string(out))
}

func TestCheckDoesNotNeedTheAgent(t *testing.T) {
	unready := server.Server{
		Plugin: &recorder{}, IPAM: &recorder{}, Notices: &server.Notices{Dir: t.TempDir()},
		Ready: func(context.Context) error { return cni.Errorf(51, "no tunnel") },
	}
	for name, prepare := range map[string]func(*testing.T, remote.Client){
		"absent":          func(*testing.T, remote.Client) {},
		"frozen":          func(t *testing.T, c remote.Client) { listen(t, c) },
		"not ready":       func(t *testing.T, c remote.Client) { start(t, c, unready) },
		"without service": func(t *testing.T, c remote.Client) { start(t, c, server.Server{MTU: func() int { return 0 }}) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newClient(t)
			c.Wait, c.Timeout = time.Hour, time.Hour // CHECK must not use them
			prepare(t, c)

			require.Error(t, call(t, hasty(c).Notices(), check, "a", withResult, `"agent":{"vital":true}`))
			require.NoError(t, call(t, hasty(c).IPAM(), check, "a", withResult))
			require.NoError(t, call(t, c.Notices(), check, "a", withResult))
			require.NoError(t, call(t, c.Handler(), check, "a", withResult))
		})
	}
}

// Nothing else checks the attachment of a plugin that runs wholly in the agent.
func TestCheckOfAWholePluginWaitsForAnAgentThatResponds(t *testing.T) {
	t.Parallel()
	c, asked := newClient(t), make(chan struct{}, 1)
	start(t, c, server.Server{
		MTU: func() int {
			asked <- struct{}{}
			return 0
		},
		Plugin: &recorder{then: func(ctx context.Context, _ cni.Invocation) error {
			select {
			case <-asked: // the plugin has become impatient
			case <-ctx.Done():
			}
			return errors.New("eth0 is down")
		}},
	})

	require.ErrorContains(t, call(t, c.Handler(), check, "a", withResult), "eth0 is down")
}

func TestAddWaitsForStartAndReadiness(t *testing.T) {
	c, r := newClient(t), &recorder{}
	added := background(func() error { return call(t, c.Handler(), add, "a") })
	var asked atomic.Int32
	start(t, c, server.Server{Plugin: r, Ready: func(context.Context) error {
		if asked.Add(1) < 3 {
			return errors.New("starting")
		}
		return nil
	}})
	require.NoError(t, <-added)
	require.EqualValues(t, 3, asked.Load())
	require.Equal(t, []string{"ADD a"}, r.calls())
}

func TestNotReady(t *testing.T) {
	for code, reason := range map[cni.Code]error{50: errors.New("no tunnel"), 51: cni.Errorf(51, "no tunnel")} {
		c, r := newClient(t), &recorder{}
		start(t, c, server.Server{Plugin: r, Ready: func(context.Context) error { return reason }})
		requireCode(t, call(t, c.Handler(), add, "a", `"agent":{"wait":"10ms"}`), 11, "is not ready (no tunnel)")
		requireCode(t, call(t, c.Handler(), check, "a", `"agent":{"vital":true,"wait":"10ms"}`), code, "no tunnel")
		requireCode(t, call(t, c.Handler(), status, ""), code, "no tunnel")
		require.NoError(t, call(t, c.Handler(), del, "a"))
		require.NoError(t, call(t, c.Handler(), gc, ""))
		require.Equal(t, []string{"DEL a", "GC "}, r.calls())
	}
}

func TestEarliestDeadlineIsCarried(t *testing.T) {
	for _, hours := range [][3]time.Duration{{1, 2, 2}, {2, 1, 2}, {2, 2, 1}} {
		c, deadline := newClient(t), make(chan time.Time, 1)
		c.Timeout = hours[0] * time.Hour
		start(t, c, server.Server{
			Timeout: hours[1] * time.Hour, Plugin: &recorder{then: func(ctx context.Context, _ cni.Invocation) error {
				d, _ := ctx.Deadline()
				deadline <- d
				return nil
			}},
		})
		ctx, cancel := context.WithTimeout(t.Context(), hours[2]*time.Hour)
		_, err := c.Handler().Handle(ctx, invocation(add, "a"))
		cancel()
		require.NoError(t, err)
		require.WithinDuration(t, time.Now().Add(time.Hour), <-deadline, patience)
	}
}

func TestMTU(t *testing.T) {
	c, older := newClient(t), newClient(t)
	start(t, c, server.Server{MTU: func() int { return 1450 }})
	start(t, older, server.Server{Plugin: &recorder{}})
	named := `"agent":{"socket":"` + c.Socket + `"}`
	for _, test := range []struct {
		client      remote.Client
		command     cni.Command
		given, want string
	}{
		{c, add, `"x":1`, `"x":1,"mtu":1450`},
		{c, add, `"mtu":0`, `"mtu":1450`},
		{c, add, `"MTU":9000`, `"MTU":9000`},
		{c, del, `"x":1`, `"x":1`},
		{older, add, `"x":1`, `"x":1`},
		{remote.Client{}, add, `"agent":"other"`, `"agent":"other"`},
		{remote.Client{}, add, named, named + `,"mtu":1450`},
	} {
		r := &recorder{}
		require.NoError(t, call(t, test.client.WithMTU(r), test.command, "a", test.given))
		require.Equal(t, invocation(test.command, "a", test.want), r.invocations()[0])
	}
	requireCode(t, call(t, hasty(newClient(t)).WithMTU(&recorder{}), add, "a"), 11, "is unreachable")
}

func TestTheConfigurationChoosesTheIPAM(t *testing.T) {
	c, inAgent, local := newClient(t), &recorder{}, &recorder{}
	start(t, c, server.Server{IPAM: inAgent})
	either := c.IPAMOr(local)

	require.NoError(t, call(t, either, add, "a", `"ipam":{"remote":true}`))
	require.Len(t, inAgent.invocations(), 1)
	require.Empty(t, local.invocations())

	require.NoError(t, call(t, either, add, "b", `"ipam":{"remote":false}`))
	require.NoError(t, call(t, either, add, "c", `"ipam":{}`))
	requireCode(t, call(t, either, add, "d", `"ipam":{"remote":"true"}`), 7, `ipam.remote="true": is not true or false`)
	require.NoError(t, call(t, either, del, "d", `"ipam":{"remote":"true"}`))
	require.Len(t, inAgent.invocations(), 1)
	require.Len(t, local.invocations(), 3)
}

func TestBadConfiguration(t *testing.T) {
	for _, test := range []struct {
		member, text string
		deletes      bool
	}{
		{`"agent":[]`, `agent=[]: is not an object`, false},
		{`"agent":{"socket":5}`, `agent.socket=5: is not a string`, false},
		{`"agent":{"socket":"a.sock"}`, `agent.socket="a.sock": is not an absolute path`, false},
		{`"name":"../a"`, `name="../a"`, false},
		{`"agent":{"wait":5}`, `agent.wait=5: is not a positive duration`, true},
		{`"agent":{"timeout":"-1s"}`, `agent.timeout="-1s"`, true},
		{`"agent":{"queueLimit":0}`, `agent.queueLimit=0`, true},
		{`"agent":{"vital":"yes"}`, `agent.vital="yes"`, true},
		{`"agent":{"future":1,"env":"A"}`, `agent.env="A"`, true},
	} {
		c := newClient(t)
		requireCode(t, call(t, c.Handler(), add, "a", test.member), 7, test.text)
		require.Equal(t, test.deletes, call(t, c.Handler(), del, "a", test.member) == nil, test.member)
		require.Equal(t, test.deletes, queued(c) != nil, test.member)
	}
	h := newClient(t).Handler()
	requireCode(t, call(t, h, del, "a", ""), 6, "line 1")
	requireCode(t, call(t, h, del, "../a"), 4, "CNI_CONTAINERID")
}

func requireRefused(t *testing.T, c remote.Client, text string) {
	t.Helper()
	for command, code := range map[cni.Command]cni.Code{add: 7, del: 7, status: 50} {
		requireCode(t, call(t, c.Handler(), command, "a"), code, text)
	}
	require.Empty(t, queued(c))
}

func TestDirectoryMustBePrivate(t *testing.T) {
	c := newClient(t)
	start(t, c, server.Server{Plugin: &recorder{}})
	require.NoError(t, os.Chmod(filepath.Dir(c.Socket), 0o750))
	requireRefused(t, c, "mode 0750")
	require.ErrorContains(t, server.Serve(t.Context(), c.Socket, &recorder{}), "mode 0750")
}

const otherUser = 65534

// asOtherUser runs fn on a thread with another effective user, which still opens files as root.
func asOtherUser(fn func() error) error {
	return <-background(func() error {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		const keep = ^uintptr(0)
		if _, _, errno := syscall.RawSyscall(syscall.SYS_SETRESUID, keep, otherUser, keep); errno != 0 {
			return errno
		}
		defer syscall.RawSyscall(syscall.SYS_SETRESUID, keep, 0, keep) //nolint:errcheck // the real user is always allowed
		if err := syscall.Setfsuid(0); err != nil {
			return err
		}
		return fn()
	})
}

func TestOtherUser(t *testing.T) {
	testenv.Root(t)
	testenv.Need(t, "a second user", asOtherUser(func() error { return nil }))
	t.Run("directory", func(t *testing.T) {
		c := newClient(t)
		require.NoError(t, os.Mkdir(filepath.Dir(c.Socket), 0o700))
		require.NoError(t, os.Chown(filepath.Dir(c.Socket), otherUser, -1))
		requireRefused(t, c, "belongs to user 65534")
		require.ErrorContains(t, server.Serve(t.Context(), c.Socket, &recorder{}), "belongs to user 65534")
	})
	t.Run("agent", func(t *testing.T) {
		c := newClient(t)
		require.NoError(t, asOtherUser(func() error { listen(t, c); return nil }))
		requireRefused(t, c, "a process of user 65534 is not trusted")
	})
	t.Run("plugin", func(t *testing.T) {
		c, r := newClient(t), &recorder{}
		start(t, c, server.Server{Plugin: r})
		var conn net.Conn
		require.NoError(t, asOtherUser(func() (err error) { conn, err = net.Dial("unix", c.Socket); return err }))
		require.Regexp(t, "(?s)403 Forbidden.*user 65534",
			send(t, conn, "POST /v1/plugin?CNI_COMMAND=STATUS HTTP/1.0\r\nContent-Length: 0\r\n\r\n"))
		require.Empty(t, r.calls())
	})
}

func TestPluginsDoNotLinkHTTP(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "go", "list", "-deps", "../../examples/thick-plugin",
		"../../examples/bridge-vxlan/cnikit-bridge").Output()
	require.NoError(t, err)
	require.Contains(t, strings.Fields(string(out)), "github.com/cnikit/cnikit/cni/remote")
	require.NotContains(t, strings.Fields(string(out)), "net/http")
}

package remote_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

const podArgs = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=17"

// podA is the record for podArgs and result.
func podA() server.Attachment {
	return server.Attachment{
		Network: "pods", ContainerID: "a", IfName: "eth0", NetNS: "/absent/netns", PodNamespace: "shop",
		PodName: "web", PodUID: "17",
		Link: "veth0", MAC: "02:00:00:00:00:01", Addresses: []netip.Prefix{netip.MustParsePrefix("10.1.0.2/24")},
	}
}

// journal is an agent that lists its notices as "added a veth0".
type journal struct {
	server.Notices
	plugin  cni.Handler
	events  chan string
	failing sync.Map // by "added" and so on
}

func newJournal(t *testing.T) *journal {
	c := newClient(t)
	j := &journal{plugin: c.Notices(), events: make(chan string, 100)}
	note := func(verb string) func(context.Context, server.Attachment) error {
		return func(_ context.Context, a server.Attachment) error {
			j.events <- fmt.Sprint(verb, " ", a.ContainerID, " ", a.Link)
			if _, fails := j.failing.LoadAndDelete(verb); fails {
				return errors.New("no hooks")
			}
			return nil
		}
	}
	j.Notices = server.Notices{Dir: t.TempDir(), Added: note("added"), Removed: note("removed"), Check: note("checked")}
	start(t, c, server.Server{Notices: &j.Notices})
	return j
}

func (j *journal) take() (events []string) {
	for len(j.events) > 0 {
		events = append(events, <-j.events)
	}
	return events
}

func TestNoticeIsRecorded(t *testing.T) {
	j, inv := newJournal(t), invocation(add, "a", withResult)
	inv.Args = podArgs
	_, err := j.plugin.Handle(t.Context(), inv)
	require.NoError(t, err)
	all, err := (&server.Notices{Dir: j.Dir}).Attachments()
	require.NoError(t, err)
	require.Equal(t, []server.Attachment{podA()}, all)

	require.NoError(t, call(t, j.plugin, add, "a", strings.Replace(withResult, "veth0", "veth1", 1)))
	require.NoError(t, call(t, j.plugin, check, "a"))
	require.NoError(t, call(t, j.plugin, del, "a"))
	require.NoError(t, call(t, j.plugin, del, "a"))
	require.Equal(t, []string{"added a veth0", "removed a veth0", "added a veth1", "checked a veth1", "removed a veth1"},
		j.take())
	require.Empty(t, files(j.Dir))
	requireCode(t, call(t, j.plugin, check, "a"), server.CodeNotRecorded, "a/eth0")
	requireCode(t, call(t, j.plugin, add, "a"), 7, "prevResult is missing")
}

func TestFailingNotices(t *testing.T) {
	j := newJournal(t)
	j.failing.Store("added", true)
	requireCode(t, call(t, j.plugin, add, "a", withResult), 999, "no hooks")
	require.Equal(t, []string{"added a veth0", "removed a veth0"}, j.take())
	require.Empty(t, files(j.Dir))

	require.NoError(t, call(t, j.plugin, add, "a", withResult))
	for command, verb := range map[cni.Command]string{add: "added", check: "checked", del: "removed", gc: "removed"} {
		j.failing.Store(verb, true)
		requireCode(t, call(t, j.plugin, command, "a", withResult, noneValid), 999, "no hooks")
		require.Len(t, files(j.Dir), 1, command)
	}
}

func TestNoticesWithoutDirectory(t *testing.T) {
	j := newJournal(t)
	require.NoError(t, call(t, j.plugin, status, ""))
	require.NoError(t, os.Remove(j.Dir))
	require.NoError(t, os.WriteFile(j.Dir, nil, 0o600))
	requireCode(t, call(t, j.plugin, status, ""), 50, "cannot record attachments")
	require.ErrorContains(t, call(t, j.plugin, add, "a", withResult), j.Dir)
	require.Empty(t, j.take(), "Added needs a record")
}

func TestRestoreAndCollectRecords(t *testing.T) {
	j := newJournal(t)
	require.NoError(t, errors.Join(call(t, j.plugin, add, "torn", withResult),
		call(t, j.plugin, add, "torn-stale", withResult)))
	for _, file := range files(j.Dir) {
		require.NoError(t, os.Truncate(file, 9))
	}
	for _, container := range []string{"gone", "stale", "valid"} {
		require.NoError(t, call(t, j.plugin, add, container, withResult))
	}
	j.take()

	require.ErrorContains(t, j.Restore(t.Context(), func(a server.Attachment) bool { return a.ContainerID == "gone" }),
		"is damaged")
	require.ElementsMatch(t, []string{"removed gone veth0", "added stale veth0", "added valid veth0"}, j.take())
	all, err := j.Attachments()
	require.ErrorContains(t, err, "is damaged")
	require.Len(t, all, 2)

	require.NoError(t, call(t, j.plugin, gc, "", noneValid, `"name":"other"`))
	require.NoError(t, call(t, j.plugin, del, "torn"))
	require.NoError(t, call(t, j.plugin, gc, "", `"cni.dev/valid-attachments":[{"containerID":"valid","ifname":"eth0"}]`))
	require.Equal(t, []string{"removed torn ", "removed stale veth0"}, j.take())
	require.Len(t, files(j.Dir), 1)
}

func newNamespace(t testing.TB) *cnitest.Namespace {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}

// The plugins bridge and ptp get addresses and MTU from the agent, whose notices enclose the life of the link.
func TestNoticePrecedesFirstPacket(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	const added, removed = "added up=false mtu=1410 addresses=1", "removed link=false leases=1"
	for _, test := range []struct {
		plugin, version, ipam, container string
		want                             []string
	}{
		{"bridge", "1.1.0", "cnikit-ipam", "a", []string{added, removed}},
		{"ptp", "1.1.0", "cnikit-ipam", "a", []string{added, removed}},
		{"bridge", "0.2.0", "cnikit-ipam", "a", []string{added, removed}},
		{"bridge", "1.1.0", "dhcp", "a", []string{
			"added up=false mtu=1410 addresses=0", "added up=true mtu=1410 addresses=1",
			"removed link=false leases=0", // dhcp sends its release through the link
		}},
		{"bridge", "1.1.0", "cnikit-ipam", "refused", []string{added, "removed link=true leases=1"}},
	} {
		t.Run(fmt.Sprint(test.plugin, "/", test.version, "/", test.ipam, "/", test.container), func(t *testing.T) {
			c, node, pod, pool := newClient(t), newNamespace(t), newNamespace(t), newPool(t, "10.1.0.0/24")
			j := watchLinks(t, node, pool)
			start(t, c, server.Server{
				IPAM: plugin.New("agent", pool).Handler(), Notices: &j.Notices, MTU: func() int { return 1410 },
			})
			b, p := bridge.Plugin(), ptp.Plugin()
			b.Delegates = cni.Builtin{test.ipam: c.IPAM(), "notices": c.Notices()}
			p.Delegates = b.Delegates
			plugins := node.Executor(cni.Builtin{"bridge": c.WithMTU(b.Handler()), "ptp": c.WithMTU(p.Handler())})
			inv := cni.Invocation{Command: add, ContainerID: test.container, IfName: "eth0", NetNS: pod.Path(),
				Config: fmt.Appendf(nil, `{"cniVersion":%q,"name":"pods","isGateway":true,"ipam":{"type":%q},"notify":"notices"}`,
					test.version, test.ipam)}

			if _, err := plugins.Execute(t.Context(), test.plugin, inv); test.container == "refused" {
				require.ErrorContains(t, err, "no hooks")
			} else {
				require.NoError(t, err)
				_, err = pod.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("10.1.0.1"), Timeout: patience})
				require.NoError(t, err)
				inv.Command = del
				_, err = plugins.Execute(t.Context(), test.plugin, inv)
				require.NoError(t, err)
			}
			require.Equal(t, test.want, j.take())
			leases, err := pool.Leases(t.Context(), "", ipam.Owner{ContainerID: test.container, IfName: "eth0"})
			require.NoError(t, err)
			require.Empty(t, leases)
		})
	}
}

// watchLinks returns notices that list the state of the kernel and of the pool.
func watchLinks(t *testing.T, node *cnitest.Namespace, pool *ipam.Pool) *journal {
	host := plugintest.Open(t, node.Path())
	j := &journal{events: make(chan string, 10)}
	j.Dir = t.TempDir()
	j.Added = func(_ context.Context, a server.Attachment) error {
		link, err := host.Link(a.Link)
		assert.Equal(t, "veth", link.Kind)
		assert.Len(t, files(j.Dir), 1, "the record comes first")
		j.events <- fmt.Sprintf("added up=%t mtu=%d addresses=%d", link.Up, link.MTU, len(a.Addresses))
		if a.ContainerID == "refused" {
			return errors.New("no hooks")
		}
		return err
	}
	j.Removed = func(ctx context.Context, a server.Attachment) error {
		_, missing := host.Link(a.Link)
		leases, err := pool.Leases(ctx, "", ipam.Owner{ContainerID: a.ContainerID, IfName: a.IfName})
		j.events <- fmt.Sprintf("removed link=%t leases=%d", missing == nil, len(leases))
		return err
	}
	return j
}

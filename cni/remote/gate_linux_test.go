package remote_test

import (
	"context"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
)

const withGate = `"agent":{"gate":true}`

// gateRig is a plugin with a gate, for the pod of podArgs.
type gateRig struct {
	*testing.T
	client  remote.Client
	notices *server.Notices
	passed  []remote.Passage
}

func newGateRig(t *testing.T) *gateRig {
	c := newClient(t)
	return &gateRig{T: t, client: c, notices: &server.Notices{Dir: filepath.Join(filepath.Dir(c.Socket), "attachments")}}
}

func (r *gateRig) shut(namespaces ...string) {
	require.NoError(r, remote.Gate{Closed: namespaces}.Write(r.client.Socket))
}

func (r *gateRig) call(command cni.Command, members ...string) error {
	inv := invocation(command, "a", append(members, withGate)...)
	inv.Args = podArgs
	_, err := r.client.GatedNotices(func(_ context.Context, p remote.Passage) error {
		r.passed = append(r.passed, p)
		return nil
	}).Handle(r.Context(), inv)
	return err
}

func (r *gateRig) requireRecords(want ...server.Attachment) {
	r.Helper()
	all, err := r.notices.Attachments()
	require.NoError(r, err)
	require.Equal(r, want, all)
}

// The client would wait a minute for the agent.
func TestOpenNamespaceDoesNotNeedTheAgent(t *testing.T) {
	r := newGateRig(t)
	require.NoError(t, r.call(status))
	require.NoError(t, r.call(check, withResult))
	require.NoError(t, r.call(del))
	require.NoError(t, r.call(gc, noneValid))
	r.shut("bank")
	require.NoError(t, r.call(add, withResult))
	r.requireRecords(podA())
	require.Equal(t, []remote.Passage{{
		Gate: remote.Gate{Closed: []string{"bank"}}, Network: "pods", Namespace: "shop", Link: "veth0",
		Addresses: []netip.Addr{podA().Addresses[0].Addr()},
	}}, r.passed)
	require.NoError(t, r.call(gc, `"cni.dev/valid-attachments":[{"containerID":"a","ifname":"eth0"}]`))
	r.requireRecords(podA())
	require.NoError(t, r.call(gc, noneValid))
	r.requireRecords()
	require.NoError(t, r.call(add, withResult))
	require.NoError(t, r.call(del))
	r.requireRecords()
	require.Empty(t, queued(r.client))
}

func TestGateFailsClosed(t *testing.T) {
	r := newGateRig(t)
	r.client = hasty(r.client)
	requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "no such file")
	r.shut("shop")
	requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "protects the namespace shop")
	requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "uninstall=true")
	for _, content := range []string{"", "{}", `{"version":1}`, `{"version":2,"closed":[]}`, `{"version":1,"closed":[`} {
		require.NoError(t, os.WriteFile(remote.GatePath(r.client.Socket), []byte(content), 0o600))
		requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "is damaged")
	}
	r.requireRecords()
	r.shut()
	require.NoError(t, os.Remove(r.notices.Dir))
	require.NoError(t, os.WriteFile(r.notices.Dir, nil, 0o600))
	requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "attachments")
	require.NoError(t, r.call(del))
	require.Empty(t, r.passed)
}

// Nothing would take the pod's address out of the rules for its last owner.
func TestPodsWaitIfThePluginCannotWorkAlone(t *testing.T) {
	r := newGateRig(t)
	attach := func() error {
		inv := invocation(add, "a", withResult, withGate)
		inv.Args = podArgs
		_, err := hasty(r.client).GatedNotices(nil).Handle(t.Context(), inv)
		return err
	}
	r.shut("bank")
	requireCode(t, attach(), cni.CodeTryAgain, "protects some namespaces")
	r.requireRecords()
	r.shut()
	require.NoError(t, attach())
	r.requireRecords(podA())
}

func TestGateAsksARunningAgent(t *testing.T) {
	r, answers := newGateRig(t), make(chan func() error, 2)
	r.notices.Added = func(context.Context, server.Attachment) error { return (<-answers)() }
	start(t, r.client, server.Server{Notices: r.notices})
	refuse := func() error { return errors.New("no rules") }

	answers <- func() error { return nil }
	require.NoError(t, r.call(add, withResult))
	require.Empty(t, r.passed)

	r.shut()
	answers <- refuse
	require.NoError(t, r.call(add, withResult))
	require.Len(t, r.passed, 1)
	r.requireRecords(podA())

	prepared := r.client.Socket + ".next" // a write syncs, which can take longer than the plugin waits
	require.NoError(t, remote.Gate{Closed: []string{"shop"}}.Write(prepared))
	answers <- func() error {
		if err := os.Rename(remote.GatePath(prepared), remote.GatePath(r.client.Socket)); err != nil {
			return err
		}
		return refuse()
	}
	answers <- refuse
	requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "no rules")
	require.Len(t, r.passed, 1, "the namespace was closed during the ADD")
	r.requireRecords()
}

func TestARefusalFailsAPodThatTheGateLetsPass(t *testing.T) {
	for name, closed := range map[string][]string{"open": nil, "closed": {"shop"}} {
		t.Run(name, func(t *testing.T) {
			r, removed := newGateRig(t), make(chan server.Attachment, 1)
			r.notices.Added = func(context.Context, server.Attachment) error {
				return cni.Errorf(server.CodeRefused, "not this one")
			}
			r.notices.Removed = func(_ context.Context, a server.Attachment) error {
				removed <- a
				return nil
			}
			start(t, r.client, server.Server{Notices: r.notices})
			r.shut(closed...)
			require.ErrorContains(t, r.call(add, withResult), "not this one")
			require.Empty(t, r.passed)
			require.Equal(t, podA(), <-removed, "Removed follows every Added")
			r.requireRecords()
		})
	}
}

func TestGateThatCannotBeWrittenIsRemoved(t *testing.T) {
	r := newGateRig(t)
	r.shut()
	require.NoError(t, os.Chmod(filepath.Dir(r.client.Socket), 0o755))
	require.Error(t, remote.Gate{Closed: []string{"shop"}}.Write(r.client.Socket))
	require.NoFileExists(t, remote.GatePath(r.client.Socket))
}

func TestGateClosesAllNamespacesWithExceptions(t *testing.T) {
	r := newGateRig(t)
	r.client = hasty(r.client)
	write := func(g remote.Gate, want string) {
		require.NoError(t, g.Write(r.client.Socket))
		content, err := os.ReadFile(remote.GatePath(r.client.Socket))
		require.NoError(t, err)
		require.JSONEq(t, want, string(content))
	}
	all := []string{remote.AllNamespaces}
	write(remote.Gate{Closed: all, Open: []string{"bank"}}, `{"version":2,"closed":["*"],"open":["bank"]}`)
	requireCode(t, r.call(add, withResult), cni.CodeTryAgain, "protects the namespace shop")
	write(remote.Gate{Closed: all, Open: []string{"shop"}}, `{"version":2,"closed":["*"],"open":["shop"]}`)
	require.NoError(t, r.call(add, withResult))
	write(remote.Gate{Closed: []string{"bank"}}, `{"version":1,"closed":["bank"]}`) // as older plugins read it
	write(remote.Gate{Closed: []string{"bank"}, Audit: true}, `{"version":1,"closed":["bank"],"audit":true}`)
	write(remote.Gate{Closed: []string{"bank"}}, `{"version":1,"closed":["bank"]}`)

	require.True(t, remote.Gate{Closed: []string{"*", "shop"}, Open: []string{"shop"}}.Closes("shop"))
	require.False(t, remote.Gate{Closed: all}.Closes(""))
}

// The plugin does not sync its record.
func TestWhatAPowerCutLeavesOfARecordIsHarmless(t *testing.T) {
	for name, content := range map[string]string{"empty": "", "zeros": "\x00\x00\x00", "half": `{"network":"po`} {
		t.Run(name, func(t *testing.T) {
			r := newGateRig(t)
			r.shut()
			addAndCutPower := func() {
				require.NoError(t, r.call(add, withResult))
				r.requireRecords(podA())
				require.NoError(t, os.WriteFile(files(r.notices.Dir)[0], []byte(content), 0o600))
			}

			addAndCutPower()
			addAndCutPower()
			require.NoError(t, r.call(del))
			require.Empty(t, files(r.notices.Dir))

			addAndCutPower()
			require.NoError(t, r.call(gc, noneValid))
			require.Empty(t, files(r.notices.Dir))

			addAndCutPower()
			err := r.notices.Restore(t.Context(), nil)
			if name == "half" { // may have another cause, so it stays until DEL or GC
				require.ErrorContains(t, err, "is damaged")
				return
			}
			require.NoError(t, err)
			require.Empty(t, files(r.notices.Dir))
		})
	}
}

package pair_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/ipam/plugin"
)

type noticeRequest = cni.Request[struct{}]

// notifying makes the node's plugin notify a plugin of the given type, and returns the commands that this one gets.
func (n *node) notifying(kind string, add func() error) *[]cni.Command {
	var commands []cni.Command
	note := func(_ context.Context, r *noticeRequest) error {
		commands = append(commands, r.Command)
		return nil
	}

	n.keys += fmt.Sprintf(`, "notify": %q`, kind)
	n.delegates[kind] = cni.Plugin[struct{}]{
		Del: note, Check: note, Status: note, GC: note,
		Add: func(ctx context.Context, r *noticeRequest) (*cni.Result, error) {
			return r.PrevResult, errors.Join(note(ctx, r), add())
		},
	}.Handler()
	return &commands
}

// isConfigured reports whether the pod has a default route, which is the last step there.
func (p *pod) isConfigured() bool {
	routes, _ := p.links.Named("eth0").Routes()
	defaults := 0
	for _, r := range routes {
		if r.Dst.Bits() == 0 {
			defaults++
		}
	}
	return defaults == 2
}

func (n *node) isUp(p *pod) bool {
	link, _ := n.links.Link(netif.HostName(p.id(), "eth0"))
	return link.Up
}

// The node's lock holds up the last step of the configuration, which enables forwarding. The notice releases it.
func TestThePodIsConfiguredWhileTheAgentWorks(t *testing.T) {
	n, p := newNode(t, "ptp"), newPod(t, 8080)
	n.keepSource = true // the rules would wait for the lock, too
	for _, forwarding := range []string{"net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"} {
		_, err := n.links.SetSysctl(forwarding, "0")
		require.NoError(t, err)
	}
	unlock, err := n.links.Lock(t.Context())
	require.NoError(t, err)

	n.notifying("cnikit-notices", func() error {
		defer unlock()
		assert.Eventually(t, p.isConfigured, time.Minute, time.Millisecond)
		assert.False(t, n.isUp(p), "before the agent's answer")
		return nil
	})
	require.NoError(t, n.run(cni.CommandAdd, p))
	require.True(t, n.isUp(p))
}

func TestAnotherNotifiedPluginFindsThePodConfigured(t *testing.T) {
	for _, kind := range kinds {
		n, p := newNode(t, kind), newPod(t, 8080)
		commands := n.notifying("tuning", func() error {
			assert.True(t, p.isConfigured(), kind)
			assert.False(t, n.isUp(p), kind)
			return nil
		})
		require.NoError(t, n.run(cni.CommandAdd, p))
		require.Equal(t, []cni.Command{cni.CommandAdd}, *commands)
	}
}

// lateIPAM is the IPAM plugin with one more deferred step, like the sync of a lease.
type lateIPAM struct{ step func() error }

func (l lateIPAM) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	out, err := plugin.Plugin().Handler().Handle(ctx, inv)
	if err != nil || inv.Command != cni.CommandAdd {
		return out, err
	}
	if !wait.Defer(ctx, l.step) {
		return nil, errors.New("the caller does not take over the waiting")
	}
	return out, nil
}

func TestAFailureOfAnyOverlappingStepUndoesTheOthers(t *testing.T) {
	for _, kind := range kinds {
		for step, want := range map[string]string{"notice": "no rules", "sync": "no disk", "route": "198.51.100.0/24"} {
			t.Run(kind+"/"+step, func(t *testing.T) {
				n, first, p := newNode(t, kind), newPod(t, 8080), newPod(t, 8081)
				require.NoError(t, n.run(cni.CommandAdd, first))
				before := n.state(t, p)

				failing := func(name string) error {
					if name == step {
						return errors.New(want)
					}
					return nil
				}
				notified := make(chan struct{})
				commands := n.notifying("cnikit-notices", func() error {
					close(notified)
					return failing("notice")
				})
				n.delegates["cnikit-ipam"] = lateIPAM{func() error {
					<-notified // the ADD has not waited for this step
					assert.Never(t, func() bool { return n.isUp(p) }, 50*time.Millisecond, time.Millisecond)
					return failing("sync")
				}}
				if step == "route" {
					n.routes = `, {"dst": "198.51.100.0/24", "gw": "10.1.0.1", "scope": 254}` // only the kernel refuses it
				}

				require.ErrorContains(t, n.call(kind, cni.CommandAdd, p), want)
				require.Equal(t, []cni.Command{cni.CommandAdd, cni.CommandDel}, *commands)
				require.Equal(t, before, n.state(t, p))
			})
		}
	}
}

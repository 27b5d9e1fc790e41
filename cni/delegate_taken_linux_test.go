package cni_test

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/foreign"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// container is a namespace with a delegate that acts like the reference ptp: ADD fails if the name is taken, and DEL
// removes the interface of that name.
type container struct {
	t        *testing.T
	ns       *netns.NS
	delegate *recorder
}

func newContainer(t *testing.T, interfaces ...string) container {
	testenv.NetAdmin(t)
	testenv.RunDir(t)
	testenv.Kernel(t, testenv.Veth)
	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() {
		assert.NoError(t, ns.Close())
		foreign.Occupied.Sweep()
		foreign.Claimed.Sweep()
	})

	c := container{t: t, ns: ns, delegate: &recorder{}}
	for _, name := range interfaces {
		require.NoError(t, c.create(name))
	}
	c.delegate.answer = func(_ string, inv cni.Invocation) ([]byte, error) {
		if inv.Command == cni.CommandAdd {
			return []byte(`{}`), c.create(inv.IfName)
		}
		if inv.NetNS != "" {
			_ = c.ip("link", "del", inv.IfName)
		}
		return nil, nil
	}
	return c
}

func (c container) ip(args ...string) error {
	return c.ns.Do(exec.Command(testenv.Tool(c.t, "ip"), args...).Run)
}

func (c container) create(name string) error {
	return c.ip("link", "add", name, "type", "veth", "peer", "name", "peer-"+name)
}

func (c container) interfaces() (found []string) {
	for _, name := range []string{"eth0", "net1", "net2"} {
		if c.ip("link", "show", name) == nil {
			found = append(found, name)
		}
	}
	return found
}

// call serves one command with a new request, as another process would.
func (c container) call(p plugin, command cni.Command, members ...string) error {
	_, err := p.Handler().Handle(c.t.Context(), cni.Invocation{
		Command: command, ContainerID: fmt.Sprint("c", c.ns.Inode()), NetNS: c.ns.Path(), IfName: "eth0",
		Config: []byte(network("1.1.0", members...)),
	})
	return err
}

func threeNetworks(r *request) (all cni.Delegates) {
	for _, name := range []string{"eth0", "net1", "net2"} {
		all = append(all, r.DelegateWith("", cni.DelegateOptions{Config: []byte(`{"type":"pair"}`), IfName: name}))
	}
	return all
}

func TestDelegatesSpareForeignInterfaces(t *testing.T) {
	c := newContainer(t, "net1", "net2")
	p := delegating(c.delegate, threeNetworks)

	err := c.call(p, cni.CommandAdd)
	require.ErrorContains(t, err, `CNI_IFNAME="net1" cannot be used`)
	assert.Equal(t, cni.CodeInvalidEnvironment, cni.AsError(err).Code)
	assert.Empty(t, c.delegate.calls)

	for range 2 {
		require.NoError(t, c.call(p, cni.CommandDel))
		assert.Equal(t, []string{"net1", "net2"}, c.interfaces())
	}
	assert.Len(t, c.delegate.calls, 6, "the delegates still free what they have elsewhere")

	require.NoError(t, errors.Join(c.ip("link", "del", "net1"), c.ip("link", "del", "net2")))
	require.NoError(t, c.call(p, cni.CommandAdd))
	require.NoError(t, c.call(p, cni.CommandDel))
	assert.Empty(t, c.interfaces(), "its own go, even without a prevResult")
}

func TestDelegatesRefuseASecondAdd(t *testing.T) {
	c := newContainer(t)
	p := delegating(c.delegate, threeNetworks)
	require.NoError(t, c.call(p, cni.CommandAdd))
	require.Error(t, c.call(p, cni.CommandAdd))
	assert.Len(t, c.delegate.calls, 3, "a DEL would free the addresses of the first")

	require.NoError(t, c.call(p, cni.CommandDel))
	assert.Empty(t, c.interfaces(), "they are still the attachment's, even without a prevResult")
}

// The runtime vouches only for the interface that it names.
func TestDelegatesRemoveAFurtherInterfaceOnlyOnEvidence(t *testing.T) {
	t.Run("without an ADD", func(t *testing.T) {
		c := newContainer(t, "eth0", "net1")
		require.NoError(t, c.call(delegating(c.delegate, threeNetworks), cni.CommandDel))
		assert.Equal(t, []string{"net1"}, c.interfaces())
	})
	t.Run("with the result of an older release's ADD", func(t *testing.T) {
		c := newContainer(t, "eth0", "net1", "net2")
		require.NoError(t, c.call(delegating(c.delegate, threeNetworks), cni.CommandDel, prevOfTwo))
		assert.Equal(t, []string{"net2"}, c.interfaces())
	})
	t.Run("in a repeated DEL", func(t *testing.T) {
		c := newContainer(t)
		p := delegating(c.delegate, threeNetworks)
		require.NoError(t, errors.Join(c.call(p, cni.CommandAdd), c.call(p, cni.CommandDel), c.create("net1")))
		require.NoError(t, c.call(p, cni.CommandDel))
		assert.Equal(t, []string{"net1"}, c.interfaces())
	})
	t.Run("after a stranger has replaced it", func(t *testing.T) {
		c := newContainer(t)
		p := delegating(c.delegate, threeNetworks)
		require.NoError(t, errors.Join(c.call(p, cni.CommandAdd), c.ip("link", "del", "net1"), c.create("net1")))
		require.NoError(t, c.call(p, cni.CommandDel))
		assert.Equal(t, []string{"net1"}, c.interfaces())
	})
	t.Run("after an ADD that has failed halfway, as has its undo", func(t *testing.T) {
		c := newContainer(t)
		p, working := delegating(c.delegate, threeNetworks), c.delegate.answer
		c.delegate.answer = func(_ string, inv cni.Invocation) ([]byte, error) {
			if inv.Command == cni.CommandAdd && c.create(inv.IfName) == nil && inv.IfName != "net1" {
				return []byte(`{}`), nil
			}
			return nil, errors.New("killed")
		}
		require.Error(t, c.call(p, cni.CommandAdd))
		require.Equal(t, []string{"eth0", "net1"}, c.interfaces())

		c.delegate.answer = working
		require.NoError(t, c.call(p, cni.CommandDel))
		assert.Empty(t, c.interfaces())
	})
}

func TestDelegateSparesAForeignInterface(t *testing.T) {
	wrapper := func(c container) plugin {
		p := testPlugin()
		p.Delegates = c.delegate
		p.Add = func(ctx context.Context, r *request) (*cni.Result, error) { return r.Delegate("pair").Add(ctx) }
		p.Del = func(ctx context.Context, r *request) error { return r.Delegate("pair").Del(ctx) }
		return p
	}

	t.Run("in the undo and in the runtime's DEL", func(t *testing.T) {
		c := newContainer(t, "eth0")
		require.Error(t, c.call(wrapper(c), cni.CommandAdd))
		require.NoError(t, c.call(wrapper(c), cni.CommandDel))
		assert.Equal(t, []string{"ADD eth0", "DEL eth0", "DEL eth0"}, c.delegate.commands())
		assert.Equal(t, []string{"eth0"}, c.interfaces())
	})

	t.Run("a second ADD frees nothing, and DEL removes the first", func(t *testing.T) {
		c := newContainer(t)
		require.NoError(t, c.call(wrapper(c), cni.CommandAdd))
		require.Error(t, c.call(wrapper(c), cni.CommandAdd))
		assert.Equal(t, []string{"ADD eth0", "ADD eth0"}, c.delegate.commands())

		require.NoError(t, c.call(wrapper(c), cni.CommandDel))
		assert.Empty(t, c.interfaces())
	})

	for name, member := range map[string]string{"a chained plugin": prevOfTwo, "IPAM": `"ipam":{"type":"pair"}`} {
		t.Run(name+" works on the attachment's own", func(t *testing.T) {
			c := newContainer(t, "eth0")
			require.Error(t, c.call(wrapper(c), cni.CommandAdd, member))
			assert.Equal(t, c.ns.Path(), c.delegate.calls[1].NetNS)
		})
	}

	t.Run("a delegate that has adjusted it can restore it", func(t *testing.T) {
		c := newContainer(t, "eth0")
		require.Error(t, c.call(wrapper(c), cni.CommandAdd))

		c.delegate.answer = nil
		require.NoError(t, c.call(wrapper(c), cni.CommandAdd))
		require.NoError(t, c.call(wrapper(c), cni.CommandDel))
		assert.Equal(t, c.ns.Path(), c.delegate.calls[3].NetNS)
	})
}

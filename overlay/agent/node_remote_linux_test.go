package agent_test

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote/server"
)

// The flag -serve is switched on and off while pods run, and the agent is killed in between.
func TestServesAddressesAndNotices(t *testing.T) {
	t.Parallel()
	h, image := newHost(t), imageDir(t)
	h.publish(t, nodeA())
	start := func(services string) {
		h.start(t, "-bin-dir", h.path("bin"), "-executables", image, "-serve", services)
		if services == "" {
			h.awaitConflistWithout(t, "agent.sock")
		} else {
			h.awaitConflistWith(t, "agent.sock")
		}
		h.awaitPlugins(t)
	}
	recorded := func() (links []string) {
		all, err := (&server.Notices{Dir: h.path("leases", ".cnikit-agent", "cnikit", "attachments")}).Attachments()
		require.NoError(t, err)
		for _, a := range all {
			links = append(links, a.Link)
		}
		return links
	}

	early, lost, served := h.newPod(t, "early"), h.newPod(t, "lost"), h.newPod(t, "served")
	start("")
	require.NoError(t, early.add(t))
	require.NoDirExists(t, h.path("leases", ".cnikit-agent"))
	h.stop(t)

	start("ipam,notices")
	require.NoError(t, errors.Join(lost.add(t), served.add(t), served.check(t)))
	served.reach(t, early.ips[0])
	require.Equal(t, []string{netif.HostName("lost", "eth0"), netif.HostName("served", "eth0")}, recorded())

	h.kill(t)
	served.reach(t, early.ips[1])
	require.NoError(t, served.del(t))
	require.Len(t, h.leases(t), 6, "the agent releases the addresses")
	h.do(t, "ip link del "+netif.HostName("lost", "eth0"))

	start("")
	require.Eventually(t, func() bool { return len(h.leases(t)) == 4 }, patience, step)
	require.Empty(t, recorded())
	require.NoError(t, errors.Join(early.check(t), early.del(t), lost.del(t)))
	require.Eventually(t, func() bool { return len(h.leases(t)) == 0 }, patience, step)
	h.stop(t)
}

// CRI-O checks all pods when it starts, and loses those that fail.
func TestOnlyAPodsOwnFaultFailsItsCheck(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	h.startOn(t, api, h.pluginFlags(t, "-serve=ipam,notices")...)
	h.awaitPlugins(t)
	sound, broken := h.addPod(t, "sound"), h.addPod(t, "broken")
	broken.inside().do(t, "ip addr flush dev eth0")

	api.Delete("nodes", "a")
	h.awaitStatus(t, notReady)
	require.NoError(t, sound.check(t), "while the node is not ready")

	h.kill(t)
	require.NoError(t, sound.check(t), "while the agent is down")
	require.Error(t, broken.check(t))
}

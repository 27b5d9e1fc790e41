package nodeagent

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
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
		require.Eventually(t, func() bool {
			conflist, err := os.ReadFile(h.conflist())
			return err == nil && strings.Contains(string(conflist), "agent.sock") == (services != "") && h.runtimeStatus(t) == nil
		}, patience, step)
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
	h.end(t)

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
	h.end(t)
}

func TestServedConflist(t *testing.T) {
	o := options{network: "cnikit", bridge: "cni0", dataDir: "/leases"}
	render := func(names string) (string, error) {
		o.serve = nil
		require.NoError(t, o.serve.Set(names))
		conflist, err := o.renderServed([]netip.Prefix{netip.MustParsePrefix("10.1.2.0/24")}, 1450)
		return string(conflist), err
	}
	for _, service := range []string{serveIPAM, serveNotices} {
		conflist, err := render(service)
		require.NoError(t, err)
		require.Equal(t, 1, strings.Count(conflist, `"socket": "/leases/.cnikit-agent/cnikit/agent.sock"`))
		require.Equal(t, service == serveIPAM, strings.Contains(conflist, `"remote": true`))
		require.Equal(t, service == serveNotices, strings.Contains(conflist, `"notify": "cnikit-notices"`))
	}
	require.ErrorContains(t, o.serve.Set("ipam,dns"), `"dns" is not a service`)

	file := filepath.Join(t.TempDir(), "template")
	err := os.WriteFile(file, []byte(`{"cniVersion":"1.0.0","name":"cnikit","plugins":[{"type":"bridge","ipam":{"type":"host-local","subnet":"10.1.2.0/24"}}]}`), 0o600)
	require.NoError(t, err)
	o.template, err = install.LoadTemplate(file)
	require.NoError(t, err)
	for _, service := range []string{serveIPAM, serveNotices} {
		_, err := render(service)
		require.ErrorContains(t, err, "-serve="+service+": the conflist does not")
	}
}

func TestReadyForPods(t *testing.T) {
	h := newHost(t)
	ready := func(device string, said *report) error {
		return h.ns.Do(func() error { return (&agent{opts: options{device: device}, logged: said}).readyForPods(t.Context()) })
	}
	require.EqualError(t, ready("eth0", nil), "it has just started")
	require.NoError(t, ready("eth0", &report{Ready: true}))
	require.Equal(t, errors.New("no plugins"), ready("eth0", &report{Reason: "no plugins"}))
	require.Equal(t, cni.CodeLimitedConnectivity, cni.AsError(ready("absent", &report{Reason: "no tunnel"})).Code)
}

package agent_test

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestHostsExtensions(t *testing.T) {
	long(t)
	h, root := newHost(t), extensiontest.BPFFS(t)+"/agent"
	h.publish(t, nodeA())
	plain := h.pluginFlags(t)
	flags := append([]string{
		"-extensions=directory", "-extension-dir", h.path("x"), "-extension-policy=Always",
		"-extension-link", "-bpf-dir", root, "-extension-points=pod,overlay,device,xdp", "-extension-cgroup", newCgroup(t),
	}, plain...)
	socket := h.path("x", "guard", extension.SocketName)
	meter := &extensiontest.Extension{}
	extensiontest.Start(t, socket, meter.Serve)

	h.start(t, flags...)
	require.Equal(t, "eth0", h.awaitHooks(t, extension.Attached, "overlay", "device", "xdp", "socket")["xdp"].Interface)
	require.Eventually(t, func() bool { return h.runtimeStatus(t) == nil }, patience, step)

	web, client := h.addPod(t, "web"), h.newPod(t, "client").named("shop/client-0")
	require.NoError(t, errors.Join(web.check(t), client.add(t)))
	place := h.awaitHooks(t, extension.Attached, "pod/client/eth0")["pod/client/eth0"]
	require.Equal(t, []string{"shop/client-0", netif.HostName("client", "eth0")}, []string{place.Pod, place.Interface})

	runs := meter.Runs()
	client.reach(t, web.ips[0])
	require.GreaterOrEqual(t, meter.Runs(), runs+4)

	h.do(t, "ip link del cnikit.5000")
	h.awaitHookGeneration(t, extension.Attached, 2, "overlay")

	stop := extensiontest.Start(t, socket,
		(&extensiontest.Extension{Deny: true, Hooks: []extension.Hook{{Entrypoint: "to_pod", Kind: datapath.Pre}}}).Serve)
	h.awaitHookGeneration(t, extension.Attached, 2, "pod/web/eth0", "pod/client/eth0")

	stop()
	h.kill(t)
	h.start(t, flags...)
	h.awaitHookGeneration(t, extension.Cached, 3, "pod/web/eth0", "pod/client/eth0")
	client.requireCutOff(t, web.ips[0], "the hook outlives both processes")

	var refused *cni.Error
	require.ErrorAs(t, h.newPod(t, "late").add(t), &refused)
	require.Equal(t, cni.CodeTryAgain, refused.Code)
	require.ErrorContains(t, refused, `extension "guard"`)
	attachments, err := attach.List(filepath.Join(root, "attachments"))
	require.NoError(t, err)
	require.Len(t, attachments, 6)

	h.stop(t)
	h.sysAdmin = false // as when the kustomize component is removed
	h.start(t, plain...)
	awaitNoFile(t, root)
	client.reach(t, web.ips[1])
}

func TestEntrypointsAreRepairedOrReported(t *testing.T) {
	long(t)
	h, bpffs := newHost(t), extensiontest.BPFFS(t)
	flags := h.prepareExtension(t, bpffs+"/agent", "-extension-points=pod", "-extension-policy=Always")
	extensiontest.Start(t, h.path("x", "guard", extension.SocketName), (&extensiontest.Extension{
		Deny: true, Uniform: true, Hooks: []extension.Hook{{Entrypoint: "to_pod", Kind: datapath.Pre}},
	}).Serve)

	h.startInMounts(t, "true", flags...)
	h.awaitPlugins(t)
	web := h.newPod(t, "web")
	require.NoError(t, errors.Join(web.add(t), web.check(t)))

	index := h.linkIndex(t, netif.HostName("web", "eth0"))
	toWeb := func(takeover ebpf.ProgramID) attach.Point {
		if hasTCX(t) {
			return attach.TCX{NetNS: h.ns.Path(), Interface: index, Egress: true, Takeover: takeover}
		}
		return attach.Clsact{NetNS: h.ns.Path(), Interface: index, Egress: true, Priority: 155, Takeover: takeover}
	}
	running := func() ebpf.ProgramID {
		programs, err := attach.Programs(toWeb(0))
		require.NoError(t, err)
		require.Len(t, programs, 1)
		return programs[0].ID
	}
	first := running()

	for i, damage := range []string{"rm -r %s/agent", "mount -t bpf bpf %s"} {
		h.runInAgent(t, fmt.Sprintf(damage, bpffs))
		next := h.newPod(t, fmt.Sprint("next", i))
		require.NoError(t, next.add(t), damage)
		next.requireCutOff(t, web.ips[0], damage)
		h.runInAgent(t, "timeout 60 sh -c 'until ls "+bpffs+"/agent/attachments/pod*web*/*-active; do sleep 0.2; done'")
		require.Equal(t, first, running(), damage)
		require.NoError(t, errors.Join(web.check(t), next.ns.Remove())) // it ends without a DEL
	}
	h.awaitPage(t, "/metrics", `cnikit_extension_attachments{state="ready"} 1`, "cnikit_extension_attachments_broken 0")
	require.NotContains(t, h.log(), "cannot repair")

	other := attachForeign(t, toWeb(first))
	taken := finding{
		Code: codes.EntrypointsNotAttached, Subject: "pod/web/eth0",
		Text: []string{fmt.Sprint("program ", running())},
	}
	h.awaitFinding(t, taken)
	h.awaitPage(t, "/metrics", "cnikit_extension_attachments_broken 1")
	require.ErrorContains(t, web.check(t), attach.ErrTaken.Error())

	require.NoError(t, other.Close())
	h.awaitNoFinding(t, finding{Code: codes.EntrypointsNotAttached})
	require.Equal(t, first, running())
	require.NoError(t, web.check(t))
}

package nodeagent

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

func emptyCgroup(t *testing.T) string {
	mounts, err := os.ReadFile("/proc/self/mounts")
	require.NoError(t, err)
	dir, err := "", errors.New("cgroup2 is not mounted")
	for line := range strings.Lines(string(mounts)) {
		if fields := strings.Fields(line); fields[2] == "cgroup2" && err != nil {
			dir, err = os.MkdirTemp(fields[1], "cnikit-test-")
		}
	}
	require.NoError(t, err)
	t.Cleanup(func() { os.Remove(dir) })
	return dir
}

// hookedPlace is an attachment in the status file.
type hookedPlace struct {
	Interface, Pod string
	State          extension.State
	Generation     int
	Extensions     map[string]extension.UseState
}

// hooked waits until the places have the hooks of the extension "guard", in a state and at least a generation.
func (h *host) hooked(t *testing.T, state extension.UseState,
	generation int, names ...string,
) (places map[string]hookedPlace) {
	h.status(t, func(r report) bool {
		text, _ := json.Marshal(r.Features["extensions"])
		all := json.Unmarshal(text, &places) == nil && r.Ready
		for _, name := range names {
			all = all && places[name].Extensions["guard"] == state && places[name].Generation >= generation
		}
		return all
	})
	return places
}

func TestHostsExtensions(t *testing.T) {
	if !long(t) {
		return
	}
	h, root := newHost(t), extensiontest.BPFFS(t)+"/agent"
	h.publish(t, nodeA())
	plain := []string{"-bin-dir", h.path("bin"), "-executables", imageDir(t)}
	flags := append([]string{
		"-extensions=directory", "-extension-dir", h.path("x"), "-extension-policy=Always",
		"-extension-link", "-bpf-dir", root, "-extension-points=pod,overlay,device,xdp", "-extension-cgroup", emptyCgroup(t),
	}, plain...)
	socket := h.path("x", "guard", extension.SocketName)
	meter := &extensiontest.Extension{}
	extensiontest.Start(t, socket, meter.Serve)
	h.start(t, flags...)
	require.Equal(t, "eth0", h.hooked(t, extension.Attached, 1, "overlay", "device", "xdp", "socket")["xdp"].Interface)
	require.Eventually(t, func() bool { return h.runtimeStatus(t) == nil }, patience, step)

	web, client := h.newPod(t, "web"), h.newPod(t, "client")
	require.NoError(t, errors.Join(web.add(t), web.check(t), h.runtime(t, func(r chain.Runner, l *chain.List) error {
		named := client.attachment()
		named.Args = cni.Args{{Key: "IgnoreUnknown", Value: "1"}, {Key: "K8S_POD_NAMESPACE", Value: "shop"}, {
			Key: "K8S_POD_NAME", Value: "client-0",
		}}
		_, err := r.Add(t.Context(), l, named)
		return err
	})))
	place := h.hooked(t, extension.Attached, 1, "pod/client/eth0")["pod/client/eth0"]
	require.Equal(t, []string{"shop/client-0", netif.HostName("client", "eth0")}, []string{place.Pod, place.Interface})
	runs := meter.Runs()
	client.reach(t, web.ips[0])
	require.GreaterOrEqual(t, meter.Runs(), runs+4)

	h.do(t, "ip link del cnikit.5000")
	h.hooked(t, extension.Attached, 2, "overlay")

	stop := extensiontest.Start(t, socket,
		(&extensiontest.Extension{Deny: true, Hooks: []extension.Hook{{Entrypoint: "to_pod", Kind: datapath.Pre}}}).Serve)
	h.hooked(t, extension.Attached, 2, "pod/web/eth0", "pod/client/eth0")
	stop()
	h.kill(t)
	h.start(t, flags...)
	h.hooked(t, extension.Cached, 3, "pod/web/eth0", "pod/client/eth0")
	client.requireCutOff(t, web.ips[0], "the hook outlives both processes")
	var refused *cni.Error
	require.ErrorAs(t, h.newPod(t, "late").add(t), &refused)
	require.Equal(t, cni.CodeTryAgain, refused.Code)
	require.ErrorContains(t, refused, `extension "guard"`)
	attachments, err := attach.List(filepath.Join(root, "attachments"))
	require.NoError(t, err)
	require.Len(t, attachments, 6)

	h.end(t)
	h.start(t, plain...)
	require.Eventually(t, func() bool { _, err := os.Stat(root); return err != nil }, patience, step)
	client.reach(t, web.ips[1])
}

func TestCheckFailsAfterAnEntrypointIsDetached(t *testing.T) {
	if !long(t) {
		return
	}
	h, root := newHost(t), extensiontest.BPFFS(t)+"/agent"
	h.publish(t, nodeA())
	flags := []string{
		"-extensions=directory", "-extension-dir", h.path("x"), "-extension-link", "-extension-points=pod", "-bpf-dir", root,
		"-bin-dir", h.path("bin"), "-executables", imageDir(t),
	}
	h.start(t, flags...)
	h.status(t, isReady)
	require.Eventually(t, func() bool { return h.runtimeStatus(t) == nil }, patience, step)
	web := h.newPod(t, "web")
	require.NoError(t, errors.Join(web.add(t), web.check(t)))

	pins, err := filepath.Glob(root + "/attachments/pod*/links/*")
	require.NoError(t, err)
	require.Len(t, pins, 2)
	l, err := link.LoadPinnedLink(pins[0], nil)
	require.NoError(t, err)
	require.NoError(t, errors.Join(l.Detach(), l.Close()))
	require.ErrorContains(t, web.check(t), attach.ErrGone.Error())

	extensiontest.Start(t, h.path("x", "guard", extension.SocketName), new(extensiontest.Extension).Serve)
	place := h.hooked(t, extension.Attached, 2, "pod/web/eth0")["pod/web/eth0"]
	require.ErrorContains(t, web.check(t), attach.ErrGone.Error(), "the new generation does not have the point")
	require.Equal(t, extension.Degraded, place.State)

	h.end(t)
	h.start(t, flags...)
	h.hooked(t, extension.Attached, 3, "pod/web/eth0")
	require.Eventually(t, func() bool { return web.check(t) == nil }, patience, step)
}

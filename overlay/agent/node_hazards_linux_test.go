package agent_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestRequiredHooksRunFirst(t *testing.T) {
	long(t)
	h := newHost(t)
	flags := h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent", "-extension-policy=Always")
	overtaken := func(values ...string) finding {
		return finding{Code: codes.BPFProgramAhead, Subject: "eth0", Text: values}
	}

	if !hasTCX(t) {
		other := attachForeign(t, attach.Clsact{NetNS: h.ns.Path(), Interface: h.linkIndex(t, "eth0")})
		h.start(t, flags...)
		h.awaitFinding(t, overtaken(`"foreign"`, "priority above 155"))
		require.NoError(t, other.Close())
		h.awaitNoFinding(t, overtaken())
		return
	}

	first := attach.TCX{NetNS: h.ns.Path(), Interface: h.linkIndex(t, "eth0"), Before: "*"}
	requireFirst := func() {
		require.Eventually(t, func() bool {
			programs, err := attach.Programs(first)
			return err == nil && programs[0].Name == "from_device"
		}, patience, step)
	}

	attachForeign(t, first)
	h.start(t, flags...)
	requireFirst()

	attachForeign(t, first)
	h.awaitFinding(t, overtaken(`"foreign"`, "attach it last"))

	h.stop(t)
	h.start(t, flags...)
	requireFirst()
	h.awaitNoFinding(t, overtaken())
}

func TestAProgramAheadOfTheAgentsOwnIsReported(t *testing.T) {
	long(t)
	f := newFirewall(t)
	link := netif.HostName("denied", "eth0")
	var ahead attach.Point = attach.Clsact{NetNS: f.ns.Path(), Interface: f.linkIndex(t, link)}
	if hasTCX(t) {
		ahead = attach.TCX{NetNS: f.ns.Path(), Interface: f.linkIndex(t, link), Before: "*"}
	}

	other := attachForeign(t, ahead)
	f.awaitFinding(t, finding{Code: codes.BPFProgramAhead, Subject: link, Text: []string{`"foreign"`}})
	require.NoError(t, other.Close())
	f.awaitNoFinding(t, finding{Code: codes.BPFProgramAhead})
}

// Only a kernel without TCX has the conflict.
func TestHooksBesideBandwidth(t *testing.T) {
	long(t)
	h := newHost(t)
	h.put(t, "template.json", `{"cniVersion": "1.0.0", "name": "cnikit", "plugins": [
		{"type": "cnikit-bridge", "ipam": {"type": "cnikit-ipam", "subnet": "10.244.1.0/24"}}, {"type": "bandwidth"}]}`)
	require.NoError(t, os.Mkdir(h.path("bin"), 0o755))
	require.NoError(t, os.Symlink(imageDir(t)+"/"+portmapType, h.path("bin", "bandwidth"))) // it is not called

	h.startWithExtension(t, extensiontest.BPFFS(t)+"/agent", "-conflist-template", h.path("template.json"))
	h.awaitHooks(t, extension.Attached, "device")

	conflict := finding{Code: codes.BandwidthPluginConflict}
	if hasTCX(t) {
		h.awaitNoFinding(t, conflict)
	} else {
		h.awaitFinding(t, conflict)
	}
}

func TestAgentReportsItsOwnCgroup(t *testing.T) {
	long(t)
	h, mounted := newHost(t), t.TempDir()
	own, err := os.Open(newCgroup(t))
	require.NoError(t, err)
	defer own.Close()

	agent := h.prepareInMounts(t, "mount -t cgroup2 none "+mounted, append(
		append([]string{"run", "-topology", h.path("topology.json")}, h.flags...),
		h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent", "-extension-cgroup", mounted)...)...)
	agent.Args = append([]string{agent.Args[0], "--cgroup"}, agent.Args[1:]...)
	agent.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(own.Fd())}
	h.launch(t, agent)
	h.awaitFinding(t, finding{Code: codes.ExtensionCgroupInvalid, Subject: mounted, Text: []string{"own cgroup"}})
}

// The extension also checks the sections, by which the plugins for Cilium find entrypoints.
func TestRequiredExtensionWithoutHooks(t *testing.T) {
	long(t)
	h := newHost(t)
	flags := h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent",
		"-extension-policy=Always", "-extension-points=pod,device,xdp")
	socket := h.path("x", "idle", extension.SocketName)
	extensiontest.Start(t, socket, func(ctx context.Context, socket string) error {
		return extension.Serve(ctx, extension.Server{
			Socket: socket, Instrument: func(context.Context, *extension.Loaded) error { return nil },
			Prepare: func(_ context.Context, r *extension.Request) (extension.Answer, error) {
				want := map[ebpf.ProgramType]string{ebpf.SchedCLS: "tc/entry", ebpf.XDP: "xdp/entry"}
				for name, p := range r.Programs {
					if p.SectionName != want[p.Type] {
						t.Errorf("%s has the section %q", name, p.SectionName)
					}
				}
				return extension.Answer{}, nil
			},
		})
	})

	h.start(t, flags...)
	h.awaitFinding(t, finding{Code: codes.ExtensionIdle, Subject: "idle", Text: []string{"pod,device,xdp", "first pod"}})

	h.awaitPlugins(t)
	h.addPod(t, "web")
	h.awaitFinding(t, finding{Code: codes.ExtensionIdle, Subject: "idle", Text: []string{"pod,device,xdp", "compare"}})

	extensiontest.Start(t, socket, new(extensiontest.Extension).Serve)
	h.awaitNoFinding(t, finding{Code: codes.ExtensionIdle})
}

func TestPodsFromBeforeTheExtensionsAreReported(t *testing.T) {
	long(t)
	h := newHost(t)
	flags := h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent")
	h.start(t, h.pluginFlags(t)...)
	h.awaitPlugins(t)
	old := h.addPod(t, "old")

	h.stop(t)
	h.start(t, flags...)
	h.awaitConflistWith(t, "cnikit-notices")
	h.awaitHooks(t, extension.Attached, "device")
	h.awaitPlugins(t)
	h.addPod(t, "new")
	h.awaitFinding(t, finding{Code: codes.PodsWithoutHooks, Subject: netif.HostName("old", "eth0"), Text: []string{"(1,"}})

	require.NoError(t, old.del(t))
	h.awaitNoFinding(t, finding{Code: codes.PodsWithoutHooks})
}

func TestMisspelledEntrypointIsReported(t *testing.T) {
	long(t)
	h := newHost(t)
	flags := h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent", "-extension-points=pod")
	typo := &extensiontest.Extension{Hooks: []extension.Hook{{Entrypoint: "to-pod", Kind: datapath.Pre}}}
	extensiontest.Start(t, h.path("x", "guard", extension.SocketName), typo.Serve)

	h.start(t, flags...)
	h.awaitPlugins(t)
	h.addPod(t, "web")
	h.awaitStatus(t, func(r report) bool {
		return finding{Code: codes.ExtensionIdle, Subject: "guard"}.in(findingsAt(r.Findings, "advisory"))
	})
	require.Contains(t, h.runCommand(t, exitOK, "status"), "["+codes.ExtensionIdle+"]")
}

func TestStatusListsHooks(t *testing.T) {
	long(t)
	h := newHost(t)
	flags := h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent", "-extension-points=pod,device")
	extensiontest.Start(t, h.path("x", "guard", extension.SocketName), (&extensiontest.Extension{
		Version: "2 beta", Deny: true, Hooks: []extension.Hook{{Entrypoint: "to_pod", Kind: datapath.Pre, Name: "deny"}},
	}).Serve)

	h.start(t, flags...)
	h.awaitPlugins(t)
	plain, web := h.addPod(t, "plain"), h.newPod(t, "0123abcd").named("shop/web-0")
	require.NoError(t, web.add(t))
	web.requireCutOff(t, plain.ips[0], "the hook denies")

	h.awaitHooks(t, extension.Unused, "device")
	require.Regexp(t, strings.ReplaceAll(`
EXTENSION POLICY VERSION PROCESS PLACES
guard Eventually "2\\x20beta" up attached=2,unused=1

PLACE INTERFACE STATE ENTRYPOINT HOOK KIND RUNS TERMINATIONS
device eth0 ready - - - - -
pod/plain/eth0 \S+ ready to_pod guard/deny pre [1-9]\d* [1-9]\d*
pod/shop/web-0 \S+ ready to_pod guard/deny pre \d+ \d+
$`, " ", " +"), h.runCommand(t, exitOK, "status"))
	require.Contains(t, h.runCommand(t, exitOK, "status", "-json"), `{"name":"extensions","columns":["EXTENSION",`)
}

// Warnings, the log and the errors of ADD name flags and tools, and not the fields of the packages.
func TestAdviceIsForOperators(t *testing.T) {
	long(t)
	h := newHost(t)
	xdp := attach.XDP{NetNS: h.ns.Path(), Interface: h.linkIndex(t, "eth0")}
	other := attachForeign(t, xdp)
	programs, err := attach.Programs(xdp)
	require.NoError(t, err)

	h.startWithExtension(t, extensiontest.BPFFS(t)+"/agent", "-extension-points=xdp")
	program := fmt.Sprint("program ", programs[0].ID)
	taken := finding{Code: codes.EntrypointsNotAttached, Subject: "xdp", Text: []string{program, "-extension-points"}}
	h.awaitFinding(t, taken)
	require.Contains(t, h.log(), "detach the program")
	require.NotContains(t, h.log(), "Takeover")

	require.NoError(t, other.Close())
	h.awaitNoFinding(t, finding{Code: codes.EntrypointsNotAttached})
}

func TestLimitForMaps(t *testing.T) {
	long(t)
	h := newHost(t)
	flags := h.prepareExtension(t, extensiontest.BPFFS(t)+"/agent", "-extension-points=pod", "-extension-policy=Always")
	example := h.node.Logged(t, cnitest.Build(t, "github.com/cnikit/cnikit/examples/datapath-extension"),
		"-socket", h.path("x", "ports", extension.SocketName), "-pods=65536")
	h.launch(t, example)
	awaitFile(t, h.path("x", "ports", extension.SocketName))

	h.start(t, append(flags, "-extension-map-mib=1")...)
	h.awaitPlugins(t)
	web := h.newPod(t, "web")
	require.ErrorContains(t, web.add(t), "the limit is 1048576: make the maps smaller, or raise -extension-map-mib")

	h.stop(t)
	h.start(t, append(flags, "-extension-map-mib=8")...)
	require.Eventually(t, func() bool { return web.add(t) == nil }, patience, 10*step)
}

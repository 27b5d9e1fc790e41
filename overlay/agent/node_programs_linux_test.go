package agent_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/codes"
)

// A firewall is a host whose agent has eBPF programs of its own. They drop the packets of the pod denied.
type firewall struct {
	*host
	root                 string
	web, allowed, denied *pod
	counter              string // the page of the pod denied
}

func newFirewall(t *testing.T, flags ...string) *firewall {
	f := &firewall{host: newHost(t, nodeA()), root: extensiontest.BPFFS(t) + "/agent"}
	require.NoError(t, os.Mkdir(f.path("x"), 0o755))
	f.runAgent(t, flags...)
	f.awaitPage(t, strictProbe, "200 OK")
	f.awaitPlugins(t)

	f.web, f.allowed, f.denied = f.addPod(t, "web"), f.addPod(t, "allowed"), f.addPod(t, "denied")
	f.denied.reach(t, f.web.ips[0])

	f.counter = fmt.Sprint("/denied/", f.linkIndex(t, netif.HostName("denied", "eth0")))
	f.awaitPage(t, f.counter+"?add", "error=<nil>")
	f.requireFiltering(t)
	f.awaitPage(t, f.counter, "first=true second=false")
	return f
}

func (f *firewall) runAgent(t *testing.T, flags ...string) {
	args := f.fileFlags(f.pluginFlags(t, "-bpf-dir", f.root, "-extension-dir", f.path("x"))...)
	f.launch(t, f.node.Logged(t, cnitest.Build(t, "./testdata/firewall"), slices.Concat([]string{"run"}, args, flags)...))
}

// replaceAgent waits until the new agent has attached its programs to the running pods.
func (f *firewall) replaceAgent(t *testing.T, flags ...string) {
	f.kill(t)
	require.NoError(t, os.Remove(f.statusFile()))
	f.runAgent(t, flags...)
	f.awaitPage(t, strictProbe, "200 OK")
	f.awaitStatus(t, func(r report) bool {
		places, _ := r.Features["extensions"].(map[string]any)
		return !slices.ContainsFunc([]string{"web", "allowed", "denied"}, func(name string) bool {
			place, _ := places["pod/"+name+"/eth0"].(map[string]any)
			return place["state"] != string(extension.Ready)
		})
	})
}

func (f *firewall) requireFiltering(t *testing.T) {
	t.Helper()
	f.allowed.reach(t, f.web.ips[0])
	f.denied.requireCutOff(t, f.web.ips[0], "the agent's program drops it")
}

func TestOwnProgramsAreUpgradedWithoutAGap(t *testing.T) {
	long(t)
	f := newFirewall(t, "-extensions=")
	f.awaitNoFindings(t)

	flow, err := cnitest.OpenUDP(t.Context(), f.denied.ns, f.web.ns, f.web.ips[0], step/10)
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	leaked := make(chan cnitest.FlowReport, 1)
	go func() { leaked <- flow.Run(ctx) }()

	requireNoLoss(t, f.allowed, f.web, func() { f.replaceAgent(t, "-extensions=", "-release=second") })
	f.requireFiltering(t)
	f.awaitPage(t, f.counter, "first=true second=true")
	stop()
	require.Zero(t, (<-leaked).Back)

	tables, err := ebpf.LoadPinnedMap(f.root+"/programs/maps/tables", nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, tables.Close()) }()
	require.NoError(t, tables.Delete(uint32(0)))

	late := f.addPod(t, "late")
	f.awaitPage(t, fmt.Sprint("/denied/", f.linkIndex(t, netif.HostName("late", "eth0")), "?add"), "error=<nil>")
	late.requireCutOff(t, f.web.ips[0], "a new pod has the same map")

	require.NoError(t, os.RemoveAll(f.root+"/programs"))
	f.awaitOutput(t, "find "+f.root+" -path */programs/*-active -maxdepth 2", "-active", 1)
	require.ErrorIs(t, tables.Delete(uint32(0)), ebpf.ErrKeyNotExist, "no load has restored the initial entry")
	f.replaceAgent(t, "-extensions=", "-release=second")
	f.awaitPage(t, f.counter, "first=true second=true")

	require.NoError(t, errors.Join(late.check(t), late.del(t), f.web.del(t), f.allowed.del(t), f.denied.del(t)))
	f.stop(t)
	f.uninstall(t, exitOK)
	require.NoDirExists(t, f.root)
}

func TestOwnProgramsThatDoNotLoadStopTheRollout(t *testing.T) {
	long(t)
	f := newFirewall(t)

	for release, text := range map[string]string{"unsafe": "invalid mem access", "incompatible": "give it a new name"} {
		f.kill(t)
		f.runAgent(t, "-release="+release)
		f.awaitFinding(t, finding{Code: codes.ExtensionsUnavailable, Text: []string{text}})
		f.awaitPage(t, strictProbe, "503", "has not loaded its eBPF programs")
		f.requireFiltering(t)
		f.awaitPage(t, f.counter, map[string]string{"unsafe": "error=<nil> first=true", "incompatible": text}[release])
		f.awaitPlugins(t)
		require.Equal(t, cni.CodeTryAgain, cni.AsError(f.newPod(t, release).add(t)).Code)
	}

	f.replaceAgent(t)
	f.awaitPage(t, f.counter, "first=true")
	f.requireFiltering(t)
}

func TestOwnHooksKeepTheirMap(t *testing.T) {
	long(t)
	f := newFirewall(t)
	pin := f.root + "/programs/maps/example:com/denied"
	requirePinInForce := func(value any) {
		t.Helper()
		denied, err := ebpf.LoadPinnedMap(pin, nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, denied.Close()) }()
		f.requireFiltering(t)

		link := uint32(f.linkIndex(t, netif.HostName("allowed", "eth0")))
		require.NoError(t, denied.Put(link, value))
		f.allowed.requireCutOff(t, f.web.ips[0], "the pinned map denies it")
		require.NoError(t, denied.Delete(link))
	}

	require.FileExists(t, f.root+"/programs/maps/denied")
	f.replaceAgent(t, "-hooks")
	require.NoFileExists(t, f.root+"/programs/maps/denied")
	requirePinInForce(uint64(0))

	meter := &extensiontest.Extension{Hooks: []extension.Hook{
		{Entrypoint: "from_pod", Kind: datapath.Pre, Before: []string{"example.com/deny"}},
	}}
	extensiontest.Start(t, f.path("x", "guard", extension.SocketName), meter.Serve)
	f.awaitHookGeneration(t, extension.Attached, 3, "pod/denied/eth0")
	runs := meter.Runs()
	f.denied.requireCutOff(t, f.web.ips[0], "the agent's hook drops it")
	require.Greater(t, meter.Runs(), runs, "the extension runs before the agent's hook")

	f.replaceAgent(t, "-hooks", "-release=second")
	requirePinInForce(uint64(0))
	f.awaitPage(t, f.counter, "first=true second=true")

	require.NoError(t, os.Remove(pin))
	f.awaitOutput(t, "find "+f.root+"/programs/maps -name denied", pin, 1)

	f.kill(t)
	f.runAgent(t, "-hooks", "-release=unsafe") // its map is smaller than the one in force
	f.awaitFinding(t, finding{Code: codes.ExtensionsUnavailable, Text: []string{"invalid mem access", "example.com/deny"}})
	f.awaitPage(t, f.counter, "error=<nil> first=true second=true")
	requirePinInForce(uint64(0))

	f.kill(t)
	f.runAgent(t, "-hooks", "-release=incompatible")
	f.awaitPage(t, f.counter, "example.com/denied", "Options.Migrate")
	require.NoFileExists(t, pin, "this release's plugins would misread the map")
	f.requireFiltering(t)

	f.replaceAgent(t, "-hooks", "-release=migrated")
	requirePinInForce([2]uint64{})
}

func TestOwnProgramsFilterAtTheTunnelAndByXDP(t *testing.T) {
	long(t)
	a, b := newPair(t)
	a.publish(t, nodeA(), nodeB())
	b.publish(t, nodeA(), nodeB())
	f := &firewall{host: a, root: extensiontest.BPFFS(t) + "/agent"}

	f.runAgent(t, "-extensions=", "-release=underlay")
	b.startReady(t, b.pluginFlags(t)...)
	b.awaitPlugins(t)
	f.awaitPage(t, strictProbe, "200 OK")
	f.awaitPlugins(t)
	web, client := f.addPod(t, "web"), b.addPod(t, "client")

	for _, link := range []string{"cnikit.5000", "eth0"} {
		client.awaitReply(t, web.ips[0])
		counter := fmt.Sprint("/denied/", f.linkIndex(t, link))
		f.awaitPage(t, counter+"?add", "error=<nil>")
		client.requireCutOff(t, web.ips[0], "the program at "+link+" drops it")
		f.awaitPage(t, counter, "first=true")
		f.awaitPage(t, counter+"?delete", "key does not exist")
	}
}

func TestExtensionsHookOwnPrograms(t *testing.T) {
	long(t)
	f := newFirewall(t)
	socket, pods := f.path("x", "guard", extension.SocketName), []string{"pod/allowed/eth0", "pod/denied/eth0"}
	meter := &extensiontest.Extension{Hooks: []extension.Hook{
		{Entrypoint: "from_pod", Kind: datapath.Pre}, {Entrypoint: "from_pod", Kind: datapath.Post},
	}}
	stop := extensiontest.Start(t, socket, meter.Serve)

	f.awaitHookGeneration(t, extension.Attached, 2, pods...)
	runs := meter.Runs()
	f.requireFiltering(t)
	require.GreaterOrEqual(t, meter.Runs(), runs+4, "two hooks for each of two packets")

	stop()
	f.awaitFinding(t, finding{Code: codes.ExtensionDown, Subject: "guard"})
	require.Regexp(t, `guard +Eventually .* down`, f.runCommand(t, exitOK, "status"))
	f.requireFiltering(t)

	deny := &extensiontest.Extension{Deny: true, Hooks: meter.Hooks[:1]}
	extensiontest.Start(t, socket, deny.Serve)
	f.awaitHookGeneration(t, extension.Attached, 3, pods...)
	f.allowed.requireCutOff(t, f.web.ips[0], "the hook drops it")

	f.replaceAgent(t, "-extensions=")
	f.requireFiltering(t)
	f.awaitNoFindings(t)
}

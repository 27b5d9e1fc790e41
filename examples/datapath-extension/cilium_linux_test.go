package main

import (
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

func runMain(t *testing.T, args ...string) (output string, _ error) {
	cmd := exec.CommandContext(t.Context(), "/proc/self/exe", args...)
	cmd.Env = append(os.Environ(), "RUN_MAIN=1")
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestCiliumsManifest(t *testing.T) {
	var r registration
	var set appsv1.DaemonSet
	readObjects(t, "datapath-extension-cilium.yaml",
		map[string]any{"cilium.io/v2alpha1 CiliumDatapathPlugin": &r, "apps/v1 DaemonSet": &set})
	assert.Regexp(t, "^[a-z0-9]+$", r.Name)
	assert.Contains(t, []extension.Policy{extension.Always, extension.BestEffort}, r.Spec.Policy)
	assert.Contains(t, r.Labels, "after-rollout", `"make deploy" finds the registration by this label`)

	pod := set.Spec.Template.Spec
	container := pod.Containers[0]
	assert.True(t, pod.HostNetwork, "the process must start before Cilium's programs, and see the pods' links")
	assert.Equal(t, "system-node-critical", pod.PriorityClassName)
	assert.Contains(t, container.Args, "-direction=egress", "with Cilium's defaults, ingress misses packets between pods")

	socketDir := mountOf(t, pod, "/var/run/cilium/plugins/"+r.Name, corev1.HostPathDirectoryOrCreate)
	assert.Contains(t, container.Args, "-socket="+filepath.Join(socketDir, extension.SocketName))
	needed := []corev1.Capability{"BPF", "NET_ADMIN", "PERFMON", "SYS_ADMIN"}
	assert.Subset(t, container.SecurityContext.Capabilities.Add, needed)

	out, err := runMain(t, append(container.Args, "-h")...)
	assert.NoError(t, err, out)

	probe := container.ReadinessProbe.Exec.Command
	assert.Equal(t, []string{"datapath-extension", "ready"}, probe[:2])
	assert.Contains(t, container.Args, "-status-file="+probe[2])
}

func TestProbeFailsOnlyAfterARefusal(t *testing.T) {
	f := newFilter()
	f.statusFile = filepath.Join(t.TempDir(), "status")
	probe := func() string {
		out, err := runMain(t, "ready", f.statusFile)
		require.Equal(t, len(out) > 0, err != nil, "%v: %s", err, out)
		return out
	}
	require.Contains(t, probe(), "has not started")

	extensiontest.Start(t, filepath.Join(t.TempDir(), "s"), f.serveAt)
	require.Empty(t, probe())

	f.handleReport(t.Context(), extension.Report{Partial: true, Places: []extension.Place{{Err: errors.New("unsafe")}}})
	require.Contains(t, probe(), "unsafe")

	f.handleReport(t.Context(), extension.Report{Partial: true})
	require.Empty(t, probe())
}

func TestPodsAreNamedAndPrunedOnCilium(t *testing.T) {
	const gone = uint32(1 << 30) // no link has this index
	f := newFilter()
	send(t, load(t, f), next, packetsTo(53)...)
	require.NoError(t, f.objects.Pods.Put(gone, portsPod{}))
	f.syncPods()
	require.Contains(t, f.counts(), "link 1073741824", "under cnikit's agent, the process cannot see the node's links")

	link, err := net.InterfaceByIndex(1)
	require.NoError(t, err)
	_, err = f.prepare(t.Context(), &extension.Request{
		Plain: true, Context: extension.Context{Kind: extension.Pod, Interface: link.Name, PodNamespace: "a", PodName: "b"},
	})
	require.NoError(t, err)
	f.handleReport(t.Context(), extension.Report{Partial: true})
	const want = "pod a/b: 4 packets, 0 dropped\nport 53: 4 packets\nport 69: 0 packets\n"
	require.Equal(t, want, f.counts())

	restarted := newFilter()
	restarted.objects = f.objects
	require.NoError(t, f.objects.Pods.Put(gone, portsPod{}))
	require.NoError(t, f.objects.Names.Put(gone, portsName{Text: [128]byte{'x'}}))
	restarted.syncPods()
	require.Equal(t, want, restarted.counts())
	require.Empty(t, restarted.storedName(gone))
}

// With only Cilium's attachment, the kit also requires hooks that Cilium accepts.
func TestExtensionOnCilium(t *testing.T) {
	pod := extensiontest.Datapath(extension.Pod)
	extensiontest.Run(t, extensiontest.Subject{
		Serve: func(ctx context.Context, socket string) error {
			f := newFilter()
			f.egress = true
			return f.serveAt(ctx, socket)
		},
		Attachments: []extension.Attachment{pod},
		Check: func(t *testing.T, h *extension.Host) {
			send(t, programsOf(t, h, pod)["cil_from_container"], shot, packetsTo(69)...)
			send(t, programsOf(t, h, pod)["cil_to_container"], 0, packetsTo(69)...)
		},
	})
}

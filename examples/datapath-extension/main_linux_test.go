package main

import (
	"context"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

// TestMain lets the tests run their own executable as the program.
func TestMain(m *testing.M) {
	if os.Getenv("RUN_MAIN") != "" {
		main()
		return
	}
	m.Run()
}

// A process is the program in a network namespace of its own, as in its pod.
type process struct {
	ns            *cnitest.Namespace
	probe, output string // a URL and a file
	stop          func()
}

// start runs the program with the manifest's arguments, and further ones.
func start(t *testing.T, socket string, args ...string) process {
	_, set := readManifest(t)
	container := set.Spec.Template.Spec.Containers[0]
	require.NotNil(t, container.ReadinessProbe)
	probe := container.ReadinessProbe.HTTPGet

	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	output, err := os.Create(filepath.Join(t.TempDir(), "output"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = output.Close() })

	stop := extensiontest.Start(t, socket, func(ctx context.Context, socket string) error {
		cmd := ns.Command(ctx, "/proc/self/exe", slices.Concat(container.Args, args, []string{"-socket=" + socket})...)
		cmd.Env = append(os.Environ(), "RUN_MAIN=1")
		cmd.Stdout, cmd.Stderr = output, t.Output()
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
		cmd.WaitDelay = time.Minute
		assert.ErrorIs(t, cmd.Run(), context.Canceled, "the program should run until SIGTERM, and then exit with 0")
		return nil
	})

	// kubelet cannot reach a server that listens only on 127.0.0.1.
	return process{ns, "http://127.0.0.2:" + probe.Port.String() + probe.Path, output.Name(), stop}
}

// await waits for a status of the readiness probe, and a part of the output.
func (p process) await(t *testing.T, status int, output string) {
	t.Helper()
	dial := func(_ context.Context, network, address string) (conn net.Conn, err error) {
		err = p.ns.Do(func() error {
			conn, err = net.Dial(network, address)
			return err
		})
		return conn, err
	}
	client := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}

	require.EventuallyWithT(t, func(c *assert.CollectT) {
		page, err := client.Get(p.probe)
		require.NoError(c, err, "the kubelet's probe needs -http with its port, on all addresses")
		assert.NoError(c, page.Body.Close())
		assert.Equal(c, status, page.StatusCode, p.probe)
		assert.Contains(c, read(c, p.output), output)
	}, time.Minute, 20*time.Millisecond)
}

func TestRollout(t *testing.T) {
	cnitest.Need(t)
	root, socket := extensiontest.BPFFS(t), filepath.Join(t.TempDir(), "s")
	first := start(t, socket, "-count=5000", "-drop=60000", "-drop=60001")
	first.await(t, http.StatusServiceUnavailable, "")

	registered := extension.Static{{Name: "test", Socket: socket, Policy: extension.Always, Link: true}}
	h, _ := extensiontest.StartHost(t, extension.Options{Root: root, Sources: []extension.Source{registered}})
	pod := extensiontest.AgentDatapath(extension.Pod)
	require.NoError(t, h.Attach(t.Context(), pod))
	send(t, programsOf(t, h, pod)["to_pod"], next, packetsTo(5000)...)
	send(t, programsOf(t, h, pod)["to_pod"], shot, packetsTo(60000)...)
	first.await(t, http.StatusOK, "port 5000: 4 packets")

	// The next version takes over the counts.
	second := start(t, socket, "-drop=60000", "-dry-run", "-direction=egress")
	second.await(t, http.StatusOK, "")
	send(t, programsOf(t, h, pod)["from_pod"], next, packetsTo(60000)...)
	second.await(t, http.StatusOK, "port 60000: 8 packets") // otherwise, nothing is hooked at from_pod

	// A new pod gets the hook even while no process runs.
	first.stop()
	second.stop()
	pod.Name, pod.Context.PodName = "late", "late"
	require.NoError(t, h.Attach(t.Context(), pod))
}

func TestInvalidFlags(t *testing.T) {
	assert.Error(t, newFilter().setDirection("out"))
	for _, text := range []string{"dns", "-1", "65536"} {
		assert.Error(t, addTo(new([]uint16))(text), text)
	}
}

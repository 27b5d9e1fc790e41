package agent

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// host is a namespace with an agent and a pod.
type host struct {
	*scene
	number   int
	ns       *cnitest.Namespace
	dir, run string // the disk, and a directory below /run
	relay    relay
	agent    *cnitest.Cmd // nil while it does not run

	pod *cnitest.Namespace // the newest
	ips []netip.Addr       // of pod
}

// newHost boots the host of a Node, without an agent.
func (s *scene) newHost(number int) *host {
	run, err := os.MkdirTemp("/run", "cnikit-agent-test-")
	require.NoError(s, err)
	h := &host{scene: s, number: number, dir: s.TempDir(), run: run}
	s.Cleanup(func() {
		h.stop()
		if s.Failed() {
			s.Logf("log of %s:\n%s", name(number), h.log())
		}
		require.NoError(s, os.RemoveAll(run))
	})
	h.write("ca.crt", s.cluster.Config().CAData)
	h.useToken(s.token)
	h.boot()
	return h
}

func (h *host) useToken(token string) {
	h.write("kubeconfig", fmt.Appendf(nil, `current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: "https://127.0.0.1:6443", certificate-authority: ca.crt}}]
users: [{name: u, user: {token: %s}}]`, token))
}

// boot gives the host a new kernel state and an empty /run.
func (h *host) boot() {
	if h.ns != nil {
		h.do("ip link del eth0")
	}
	require.NoError(h, os.RemoveAll(h.run))
	h.ns = h.namespace()
	require.NoError(h, h.underlay.Join(h.Context(), h.ns, "eth0", netip.MustParsePrefix(of(h.number, address4)[0]+"/24")))
	for _, command := range []string{
		"link set eth0 address 02:00:00:00:00:0N", "addr add " + address6 + "/64 dev eth0 nodad",
		"addr add fe80::N/64 dev eth0 nodad",
	} {
		h.do("ip " + of(h.number, command)[0])
	}
	config := h.cluster.Config()
	dial := func() (net.Conn, error) {
		return config.Dial(h.Context(), "tcp", strings.TrimPrefix(config.Host, "https://"))
	}
	require.NoError(h, h.ns.Do(func() error {
		l, err := net.Listen("tcp", "127.0.0.1:6443")
		if err == nil {
			go h.relay.serve(h.Context(), l, dial)
		}
		return err
	}))
}

func (h *host) path(name string) string { return filepath.Join(h.dir, name) }

func (h *host) write(name string, data []byte) {
	require.NoError(h, os.WriteFile(h.path(name), data, 0o600))
}

// log returns the log of the last agent.
func (h *host) log() string {
	data, _ := os.ReadFile(h.path("log"))
	return string(data)
}

func (h *host) do(command string) string {
	words := strings.Fields(command)
	out, err := h.ns.Command(h.Context(), words[0], words[1:]...).CombinedOutput()
	require.NoError(h, err, "%s: %s", command, out)
	return string(out)
}

func (h *host) start(flags ...string) {
	// The agents of even hosts request streamed lists, like agents with a newer client-go.
	env := append(slices.Clip(h.env), fmt.Sprint("KUBE_FEATURE_WatchListClient=", h.number%2 == 0))
	h.launch("cnikit-agent", env, append([]string{
		"run", "-node", name(h.number), "-source", "kube", "-kubeconfig", h.path("kubeconfig"),
		"-conf-dir", h.path("net.d"), "-data-dir", h.path("leases"), "-status-file", h.run + "/status.json",
		"-network-policy=false", // unless the test's flags turn it on
	}, flags...)...)
}

// launch starts a program as the host's agent.
func (h *host) launch(program string, env []string, args ...string) {
	log, err := os.Create(h.path("log"))
	require.NoError(h, err)
	defer log.Close()

	agent := h.ns.Command(context.WithoutCancel(h.Context()), filepath.Join(h.bin, program), args...)
	agent.Env = env
	agent.Stdout, agent.Stderr = log, log
	require.NoError(h, agent.Start())
	h.agent = agent
}

func (h *host) stop() {
	if h.agent != nil {
		assert.NoError(h, h.agent.Process.Signal(syscall.SIGTERM))
		assert.NoError(h, h.agent.Wait())
	}
	h.agent = nil
}

// status is a part of the status file.
type status struct {
	Ready, Stale     bool
	Source, Warnings []string
}

func well(s status) bool  { return s.Ready && !s.Stale && len(s.Source) == 0 }
func stale(s status) bool { return s.Ready && s.Stale }

// readyDespite is the status of a working node whose source has an error with the text.
func readyDespite(text string) func(status) bool {
	return func(s status) bool { return s.Ready && len(s.Source) > 0 && strings.Contains(s.Source[0], text) }
}

func (h *host) awaitStatus(wanted func(status) bool) {
	h.Helper()
	h.await(func() (bool, any) {
		var s status
		data, _ := os.ReadFile(h.run + "/status.json")
		return json.Unmarshal(data, &s) == nil && wanted(s), string(data)
	})
}

// awaitPeers waits until the host has routes and forwarding entries for exactly these dual-stack Nodes.
func (h *host) awaitPeers(numbers ...int) {
	h.Helper()
	var want []string
	for _, n := range numbers {
		want = append(want, of(n, pods4, pods6, h.macs[n].String()+" dst")...)
	}
	h.await(func() (bool, any) {
		has := h.do("ip route show table all proto 155") + h.do("bridge fdb show dev cnikit.5000")
		return strings.Count(has, "\n") == len(want) &&
			!slices.ContainsFunc(want, func(s string) bool { return !strings.Contains(has, s) }), has
	})
}

// addPod attaches a pod as a runtime does.
func (h *host) addPod() { h.addPodWith("") }

// addPodWith attaches a pod with CNI_ARGS.
func (h *host) addPodWith(cniArgs string) {
	args, err := cni.ParseArgs(cniArgs)
	require.NoError(h, err)
	list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
	require.NoError(h, err)
	runner := chain.Runner{
		Path: []string{h.bin}, CacheDir: h.path("results"), Executor: h.ns.Executor(cni.Exec{Stderr: h.Output()}),
	}
	require.NoError(h, runner.Status(h.Context(), list))
	h.pod, h.ips = h.namespace(), nil
	result, err := runner.Add(h.Context(), list,
		chain.Attachment{ContainerID: fmt.Sprint("pod", len(h.namespaces)), NetNS: h.pod.Path(), IfName: "eth0", Args: args})
	require.NoError(h, err)
	for _, ip := range result.IPs {
		h.ips = append(h.ips, ip.Address.Addr())
	}
}

// reach waits until the pod of the host gets answers from the pod of another host.
func (h *host) reach(other *host) {
	h.Helper()
	for _, ip := range other.ips {
		h.await(func() (bool, any) {
			_, err := h.pod.Ping(h.Context(), cnitest.Ping{To: ip, Timeout: 200 * time.Millisecond})
			return err == nil, err
		})
	}
}

// talk sends UDP between the pods of two hosts until end is called, and requires that nothing is lost.
func (h *host) talk(other *host) (end func()) {
	ctx, stop := context.WithCancel(h.Context())
	var running sync.WaitGroup
	for _, ip := range other.ips {
		flow, err := cnitest.OpenUDP(ctx, h.pod, other.pod, ip, 20*time.Millisecond)
		require.NoError(h, err)
		running.Go(func() {
			r := flow.Run(ctx)
			assert.Zero(h, r.Lost(), "to %v: %v", ip, r)
		})
		h.await(func() (bool, any) { return flow.Report().Back > 0, flow.Report() })
	}
	return func() {
		stop()
		running.Wait()
	}
}

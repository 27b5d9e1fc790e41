package kube

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	clusterSize  = 5000
	statusPeriod = 5 * time.Minute // in which a kubelet reports an unchanged status; its other heartbeats go to a Lease
	idleTime     = time.Minute     // the agent's resync
	changePeriod = time.Second / 20
	changes      = 400
)

// BenchmarkCluster runs cnikit-agent and the source alone, each in its own process, on a server with TLS, HTTP/2 and
// protobuf. It takes two minutes. A latency lasts from the change in the server to the kernel's notice of the route.
func BenchmarkCluster(b *testing.B) {
	c := newBigCluster(b, clusterSize)
	agent := c.agent(b)().Process.Pid
	processes := map[string]int{"agent": agent, "source": c.startReader(b)}
	go c.beat(b.Context())
	for b.Loop() {
		before := map[string]float64{}
		for name, pid := range processes {
			before[name] = cpuTime(pid)
		}
		time.Sleep(idleTime)
		for name, pid := range processes {
			b.ReportMetric(100*(cpuTime(pid)-before[name])/float64(idleTime), name+"-idle-%CPU")
		}
		idle := cpuTime(agent)
		delays := c.churn(b)
		b.ReportMetric((cpuTime(agent)-idle)/changes/1e6, "CPU-ms/change")
		b.ReportMetric(delays[changes/2].Seconds()*1000, "p50-ms")
		b.ReportMetric(delays[changes*99/100].Seconds()*1000, "p99-ms")
	}
	for name, pid := range processes {
		b.ReportMetric(procSum(pid, "status", `VmHWM:\s+(\d+)`)/1024, name+"-peak-MiB")
	}
}

// bigCluster is a server and the host of its first Node.
type bigCluster struct {
	*fakeapi.Server
	host       *rig.Host
	endpoint   *fakeapi.Endpoint
	routes     *nl.Subscription
	kubeconfig string
	next       int // the number of the next new Node
}

func newBigCluster(b *testing.B, size int) *bigCluster {
	testenv.Root(b)
	c := &bigCluster{Server: fakeapi.New(b), host: rig.NewHost(b), next: size + 1}
	for i := range size {
		c.Put(realNode(i + 1))
	}
	c.Compact()
	c.host.Veth("eth0", c.host, "far")
	c.host.Up("far")
	c.host.Up("eth0", "192.0.0.1/16")
	c.endpoint = c.ListenTLS(c.host.Do)
	c.kubeconfig = c.endpoint.Kubeconfig()
	var err error
	c.routes, err = nl.Subscribe(c.host.NS, nl.RouteEvent)
	require.NoError(b, err)
	b.Cleanup(func() { _ = c.routes.Close() })
	return c
}

// start starts a process with the defaults of Go and client-go, and returns when it has printed a text.
func (c *bigCluster) start(b *testing.B, cmd *exec.Cmd, text string, env ...string) (pid int) {
	out, err := cmd.StdoutPipe()
	require.NoError(b, err)
	cmd.Env, cmd.Stderr = append([]string{}, env...), cmd.Stdout
	c.host.In(cmd.Start)
	b.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()
	})
	lines := bufio.NewScanner(out)
	for last := ""; !strings.Contains(last, text); last = lines.Text() {
		require.True(b, lines.Scan(), last)
	}
	go func() { _, _ = io.Copy(io.Discard, out) }()
	return cmd.Process.Pid
}

// agent returns a function that starts the agent, each time with the same directories.
func (c *bigCluster) agent(b *testing.B, flags ...string) func() *exec.Cmd {
	run, err := os.MkdirTemp("/run", "cnikit-bench-")
	require.NoError(b, err)
	b.Cleanup(func() { _ = os.RemoveAll(run) })
	program := testenv.Build(b, "../../examples/bridge-vxlan/cnikit-agent")
	args := append([]string{
		"run", "-node", realNode(1).Name, "-source", "kube", "-kubeconfig", c.kubeconfig,
		"-conf-dir", b.TempDir(), "-data-dir", b.TempDir(), "-status-file", run + "/status.json",
		"-network-policy=false", // unless the benchmark's flags turn it on
	}, flags...)
	return func() *exec.Cmd {
		cmd := exec.Command(program, args...)
		c.start(b, cmd, "pods can be attached", "KUBE_FEATURE_WatchListClient=true")
		return cmd
	}
}

func (c *bigCluster) startReader(b *testing.B) (pid int) {
	return c.start(b, exec.Command(testenv.Build(b, "./testdata/reader"), c.kubeconfig),
		fmt.Sprint(clusterSize, " Nodes"), "KUBE_FEATURE_WatchListClient=true")
}

func (c *bigCluster) beat(ctx context.Context) {
	tick := time.Tick(statusPeriod / clusterSize)
	for i := 0; ctx.Err() == nil; i++ {
		n := realNode(1 + i%clusterSize)
		n.Status.Conditions[0].LastHeartbeatTime.Time = <-tick
		c.Put(n)
	}
}

// churn adds Nodes at a fixed rate, even if the agent falls behind, and returns the sorted latencies.
func (c *bigCluster) churn(b *testing.B) (delays []time.Duration) {
	var nodes []*corev1.Node
	index := map[netip.Prefix]int{}
	for i := range changes {
		nodes = append(nodes, realNode(c.next+i))
		index[netip.MustParsePrefix(nodes[i].Spec.PodCIDRs[1])] = i
	}
	c.next += changes
	began := time.Now().Add(time.Second) // after the notices of the start are read
	due := func(i int) time.Time { return began.Add(time.Duration(i) * changePeriod) }
	go func() {
		for i, n := range nodes {
			time.Sleep(time.Until(due(i)))
			c.Put(n)
		}
	}()
	ctx, cancel := context.WithDeadline(b.Context(), due(changes).Add(time.Minute))
	defer cancel()
	for len(index) > 0 {
		events, err := c.routes.Receive(ctx)
		require.NoError(b, err)
		for _, e := range events {
			if i, ok := index[e.Dst]; ok {
				delays = append(delays, time.Since(due(i)))
				delete(index, e.Dst)
			}
		}
	}
	slices.Sort(delays)
	return delays
}

// cpuTime returns nanoseconds.
func cpuTime(pid int) float64 { return procSum(pid, "task/*/schedstat", `^(\d+)`) }

// procSum adds the numbers that a pattern finds in files of a process.
func procSum(pid int, files, pattern string) (sum float64) {
	paths, _ := filepath.Glob(fmt.Sprintf("/proc/%d/%s", pid, files))
	for _, path := range paths {
		text, _ := os.ReadFile(path)
		if m := regexp.MustCompile(pattern).FindSubmatch(text); m != nil {
			n, _ := strconv.ParseFloat(string(m[1]), 64)
			sum += n
		}
	}
	return sum
}

package main

import (
	"context"
	"fmt"
	"net/netip"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/types"
)

// A growth is a command line, and the cluster on which it runs. In the line, SIZE stands for the size.
type growth struct {
	name  string
	usual int
	line  string
	code  int
	build func(size int) *cluster
}

func withStuckPods(size int) *cluster {
	c := newCluster(size)
	for _, n := range c.nodes {
		pod := corev1.Pod{Spec: corev1.PodSpec{NodeName: n.Name}}
		pod.UID = types.UID(n.Name)
		c.waiting = append(c.waiting, pod)
		c.events = append(c.events, corev1.Event{InvolvedObject: corev1.ObjectReference{UID: pod.UID}, Message: "no IP"})
	}
	return c
}

func withFaults(size int) *cluster {
	c := newCluster(size)
	c.agent = func(_ context.Context, node string, _ []string) *output {
		return prints(fmt.Sprintf(`{"findings":[{"level":"warning","code":"c","message":%q}]}`, node), exitOK)
	}
	return c
}

func withoutTunnels(size int) *cluster {
	c := newCluster(size)
	c.network = func(from, to string, _ netip.AddrPort) *echoResult { return &echoResult{Connected: from == to} }
	return c
}

func withLog(lines int) *cluster {
	c := newCluster(2)
	c.log = strings.Repeat(`time=2026-01-02T03:04:05Z level=WARN msg="node is unreachable" node=b token=abc`+"\n", lines)
	return c
}

// BenchmarkCommands runs each command at a usual size, and at ten times that. Its CPU time includes the fake cluster.
func BenchmarkCommands(b *testing.B) {
	for _, g := range []growth{
		{"status/nodes", 500, "status", exitOK, newCluster},
		{"status/nodes with stuck pods", 500, "status", exitFault, withStuckPods},
		{"status/nodes with faults", 500, "status -o json", exitFault, withFaults},
		{"status/checked nodes", 10, "status --check --max-nodes=SIZE", exitOK, newCluster},
		{"explain/nodes", 500, "explain a b 80", exitOK, newCluster},
		{"test/nodes", 500, "test", exitOK, newCluster},
		{"test/tested nodes", 10, "test --max-nodes=SIZE", exitOK, newCluster},
		{"test/failing nodes", 10, "test --max-nodes=SIZE", exitFault, withoutTunnels},
		{"dump/nodes", 500, "dump", exitOK, newCluster},
		{"dump/log lines", 1000, "dump", exitOK, withLog},
	} {
		for _, size := range []int{g.usual, 10 * g.usual} {
			b.Run(fmt.Sprint(g.name, "/", size), func(b *testing.B) { g.measure(b, size) })
		}
	}
}

func (g growth) measure(b *testing.B, size int) {
	var used time.Duration
	for b.Loop() {
		b.StopTimer()
		c, args := g.build(size), strings.Fields(strings.ReplaceAll(g.line, "SIZE", fmt.Sprint(size)))
		if args[0] == "dump" {
			args = append(args, "--file", filepath.Join(b.TempDir(), "dump"))
		}
		b.StartTimer()

		before := cpuTime(b)
		code, stdout, stderr := c.run(b.Context(), b, args...)
		used += cpuTime(b) - before
		require.Equal(b, g.code, code, "%.1000s%s", stdout, stderr)
	}
	b.ReportMetric(used.Seconds()*1000/float64(b.N), "cpu-ms/op")
}

func cpuTime(t testing.TB) time.Duration {
	var used syscall.Rusage
	require.NoError(t, syscall.Getrusage(syscall.RUSAGE_SELF, &used))
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}

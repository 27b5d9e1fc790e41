package plugins

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A workload describes a network and its node. The zero value is an ordinary pod, alone on its node.
type workload struct {
	ipam    string // more keys of "ipam", each followed by a comma
	ranges  string // default: one subnet
	portmap string // more keys of that plugin, each followed by a comma
	ports   string // of the measured pod; default: one, as each other pod has
	args    int    // in CNI_ARGS
	dropIns int

	pods       int // other pods
	nodeRoutes int // to other nodes
	valid      int // further attachments in the list of a GC
}

// BenchmarkVerbs runs every verb for one pod, with one part of the request or of the node at a usual size and at ten
// times that. It reports the CPU time of each plugin, and that of package chain without the plugins. No figure should
// grow much more than tenfold. Set TMPDIR to a tmpfs to leave out the disk.
func BenchmarkVerbs(b *testing.B) {
	const port = `{"hostPort": %d, "containerPort": 80, "protocol": "udp"}`
	for _, c := range []struct {
		name  string
		usual int
		of    func(n int) workload
	}{
		{"routes", 300, func(n int) workload {
			return workload{ipam: `"routes": [` + repeat(n, `{"dst": "100.%d.%d.0/24"}`) + `],`}
		}},
		{"routes6", 300, func(n int) workload {
			routes := repeat(n, `{"dst": "2001:db8:%x:%x::/64"}`)
			return workload{ipam: `"routes": [` + routes + `],`, ranges: `[{"subnet": "fd00::/64"}]`}
		}},
		{"ranges", 200, func(n int) workload {
			return workload{ranges: "[" + repeat(n, `{"subnet": "10.%d.%d.0/24"}`) + "]"}
		}},
		{"addresses", 30, func(n int) workload { return workload{ranges: repeat(n, `[{"subnet": "10.%d.%d.0/24"}]`)} }},
		{"addresses6", 30, func(n int) workload { return workload{ranges: repeat(n, `[{"subnet": "fd00:%x:%x::/64"}]`)} }},
		{"exclusions", 300, func(n int) workload {
			return workload{ipam: `"exclude": [` + repeat(n, `"10.%d.%d.9"`) + `],`}
		}},
		{"ports", 500, func(n int) workload {
			ports := make([]string, n)
			for i := range ports {
				ports[i] = fmt.Sprintf(port, 20000+i)
			}
			return workload{ports: strings.Join(ports, ",")}
		}},
		{"hostIPs", 200, func(n int) workload {
			return workload{ports: repeat(n, `{"hostPort": 80, "containerPort": 80, "hostIP": "100.%d.%d.1"}`)}
		}},
		{"conditions", 200, func(n int) workload {
			return workload{portmap: `"conditionsV4": ["-s", ` + repeat(n, `"100.%d.%d.0/25"`) + `],`}
		}},
		{"negations", 200, func(n int) workload {
			return workload{portmap: `"conditionsV4": [` + repeat(n, `"! -d 100.%d.%d.0/25"`) + `],`}
		}},
		{"args", 300, func(n int) workload { return workload{args: n} }},
		{"dropIns", 20, func(n int) workload { return workload{dropIns: n} }},
		{"valid", 1000, func(n int) workload { return workload{valid: n} }},
		{"nodeRoutes", 500, func(n int) workload { return workload{nodeRoutes: n} }},
		{"pods", 50, func(n int) workload { return workload{pods: n} }},
	} {
		atTwoSizes(b, c.name, c.usual, []string{"bridge", "ptp", "ipam"}, func(b *testing.B, first string, size int) {
			n := newNode(b, first, c.of(size))
			n.addOthers()
			pod := n.newPod(n.ports)
			for i := range n.args {
				pod.Args = append(pod.Args, cni.Arg{Key: fmt.Sprint("KEY", i), Value: "value"})
			}

			n.cycle(pod) // the first pod creates the bridge and the tables
			clear(n.used)
			for b.Loop() {
				n.cycle(pod)
			}
			n.report()
		})
	}
}

// BenchmarkStale measures a GC that removes all pods of a node, like [BenchmarkVerbs]. With records, package chain
// sends a DEL for each pod, and without them the plugins clean up.
func BenchmarkStale(b *testing.B) {
	for _, records := range []string{"own", "libcni", "none"} {
		atTwoSizes(b, records, 30, []string{"bridge", "ptp", "ipam"}, func(b *testing.B, first string, size int) {
			n := newNode(b, first, workload{pods: size})
			for b.Loop() {
				n.addOthers()

				files, _ := filepath.Glob(n.runner.LibcniDirs[0] + "/results/*")
				for _, file := range files {
					switch record, _ := os.ReadFile(file); records {
					case "libcni": // it does not record the identity of a namespace
						record = bytes.Replace(record, []byte(`"cnikit":`), []byte(`"unknown":`), 1)
						require.NoError(b, os.WriteFile(file, record, 0o600))
					case "none":
						require.NoError(b, os.Remove(file))
					}
				}

				n.measure("GC", func(ctx context.Context) error { return n.runner.GC(ctx, n.list, nil) })
			}
			n.report()
		})
	}
}

// atTwoSizes runs a benchmark for networks that begin with each of some plugins.
func atTwoSizes(b *testing.B, name string, usual int, plugins []string, run func(*testing.B, string, int)) {
	for _, first := range plugins {
		for _, size := range []int{usual, 10 * usual} {
			b.Run(fmt.Sprintf("%s/%s/%d", name, first, size), func(b *testing.B) { run(b, first, size) })
		}
	}
}

// repeat returns n items, separated by commas. format gets the two bytes of each item's number.
func repeat(n int, format string) string {
	items := make([]string, n)
	for i := range items {
		items[i] = fmt.Sprintf(format, i/256, i%256)
	}
	return strings.Join(items, ",")
}

// A node runs the plugins inside this process, so that the start of a program does not hide their growth.
type node struct {
	workload
	b       *testing.B
	ns      *cnitest.Namespace
	dir     string
	plugins cni.Builtin
	runner  chain.Runner
	list    *chain.List

	created     int              // pods
	attachments []cni.Attachment // for GC
	used        map[string]time.Duration
	inPlugins   time.Duration // during the current measurement
	measuring   bool
}

func newNode(b *testing.B, first string, w workload) *node {
	testenv.Root(b)
	n := &node{workload: w, b: b, ns: newNamespace(b), dir: b.TempDir(), plugins: All(), used: map[string]time.Duration{}}
	n.runner = chain.Runner{Executor: n, Path: []string{n.dir}, CacheDir: n.dir, LibcniDirs: []string{n.dir + "/libcni"}}
	n.writeNetwork(first)
	n.startAgent()

	for i := range w.valid {
		n.attachments = append(n.attachments, cni.Attachment{ContainerID: fmt.Sprint("valid", i), IfName: "eth0"})
	}

	ip := n.ns.Command(b.Context(), testenv.Tool(b, "ip"), "-batch", "-")
	routes := strings.ReplaceAll(repeat(w.nodeRoutes, "route add 100.%d.%d.0/24 dev lo\n"), ",", "")
	ip.Stdin = strings.NewReader("link set lo up\n" + routes)
	require.NoError(b, ip.Run())
	return n
}

// writeNetwork writes and loads the conflist. The other plugins need a link, so IPAM alone has none of them.
func (n *node) writeNetwork(first string) {
	ranges := n.ranges
	if ranges == "" {
		ranges = `[{"subnet": "10.0.0.0/8"}]`
	}

	plugins := fmt.Sprintf(`{"type": "cnikit-%s", "isGateway": true, "ipMasq": true, "rulesDir": %q,
		"ipam": {%s "type": "cnikit-ipam", "dataDir": %q, "ranges": [%s]}}`, first, n.dir+"/rules", n.ipam, n.dir, ranges)
	if first != "ipam" {
		plugins += fmt.Sprintf(`, {"type": "cnikit-notices", "agent": {"socket": %q}},
			{%s "type": "cnikit-portmap", "rulesDir": %q, "capabilities": {"portMappings": true}},
			{"type": "cnikit-bandwidth", "ingressRate": 1000000000, "egressRate": 1000000000},
			{"type": "cnikit-loopback"}`, n.dir+"/agent/sock", n.portmap, n.dir+"/rules")
	}

	files := map[string]string{"pods.conflist": `{"cniVersion": "1.1.0", "name": "pods", "plugins": [` + plugins + `]}`}
	for i := range n.dropIns {
		files[fmt.Sprintf("pods/%d.conf", i)] = `{"type": "cnikit-notices"}`
	}
	require.NoError(n.b, os.MkdirAll(n.dir+"/conf/pods", 0o700))
	for name, text := range files {
		require.NoError(n.b, os.WriteFile(n.dir+"/conf/"+name, []byte(text), 0o600))
	}
	require.NoError(n.b, n.load(n.b.Context()))
}

func (n *node) load(context.Context) (err error) {
	n.list, err = chain.Load(n.dir + "/conf/pods.conflist")
	return err
}

// startAgent serves the notices. Its CPU time counts as the plugin's.
func (n *node) startAgent() {
	agent := server.Server{Socket: n.dir + "/agent/sock", Notices: &server.Notices{Dir: n.dir + "/notices"}}
	ended := make(chan error)
	go func() { ended <- agent.Run(n.b.Context()) }()
	n.b.Cleanup(func() { require.NoError(n.b, <-ended) })
}

// newNamespace mounts a namespace as a runtime does. GC would ignore a path below /proc.
func newNamespace(t testing.TB) *cnitest.Namespace {
	ns, err := cnitest.CreateNamespace(t.TempDir(), "netns")
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}

// newPod returns a pod with some port mappings, by default one of its own.
func (n *node) newPod(ports string) chain.Attachment {
	n.created++
	if ports == "" {
		ports = fmt.Sprintf(`{"hostPort": %d, "containerPort": 80}`, n.created)
	}

	id := fmt.Sprint("pod", n.created)
	n.attachments = append(n.attachments, cni.Attachment{ContainerID: id, IfName: "eth0"})
	return chain.Attachment{
		ContainerID: id, IfName: "eth0", NetNS: newNamespace(n.b).Path(),
		Capabilities: map[string]any{"portMappings": json.RawMessage("[" + ports + "]")},
	}
}

func (n *node) addOthers() {
	for range n.pods {
		pod := n.newPod("")
		require.NoError(n.b, n.ns.Do(func() error { return n.add(n.b.Context(), pod) }))
	}
}

func (n *node) add(ctx context.Context, pod chain.Attachment) error {
	_, err := n.runner.Add(ctx, n.list, pod)
	return err
}

// cycle runs each verb once.
func (n *node) cycle(pod chain.Attachment) {
	n.measure("Load", n.load)
	n.measure("VERSION", func(ctx context.Context) error {
		for _, p := range n.list.Plugins {
			config, _ := p.MarshalJSON()
			if _, err := n.Execute(ctx, p.Type, cni.Invocation{Command: cni.CommandVersion, Config: config}); err != nil {
				return err
			}
		}
		return nil
	})
	n.measure("ADD", func(ctx context.Context) error { return n.add(ctx, pod) })
	n.measure("CHECK", func(ctx context.Context) error { return n.runner.Check(ctx, n.list, pod) })
	n.measure("STATUS", func(ctx context.Context) error { return n.runner.Status(ctx, n.list) })
	n.measure("GC", func(ctx context.Context) error { return n.runner.GC(ctx, n.list, n.attachments) })
	n.measure("DEL", func(ctx context.Context) error { return n.runner.Del(ctx, n.list, pod) })
}

// measure runs an operation on the node, and charges package chain with the time outside the plugins.
func (n *node) measure(verb string, operation func(context.Context) error) {
	n.measuring, n.inPlugins = true, 0
	began := cpuTime()
	require.NoError(n.b, n.ns.Do(func() error { return operation(n.b.Context()) }))
	n.used["chain-"+verb] += cpuTime() - began - n.inPlugins
	n.measuring = false
}

// Execute implements [cni.Executor].
func (n *node) Execute(ctx context.Context, plugin string, inv cni.Invocation) ([]byte, error) {
	began := cpuTime()
	out, err := n.plugins.Execute(ctx, plugin, inv)

	if used := cpuTime() - began; n.measuring {
		n.used[strings.TrimPrefix(plugin, "cnikit-")+"-"+string(inv.Command)] += used
		n.inPlugins += used
	}
	return out, err
}

func (n *node) report() {
	n.b.ReportMetric(0, "ns/op") // it would include the set-up of stale pods
	for name, used := range n.used {
		n.b.ReportMetric(used.Seconds()*1000/float64(n.b.N), name+"-ms")
	}
}

func cpuTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &t) // every Linux has this clock
	return time.Duration(t.Nano())
}

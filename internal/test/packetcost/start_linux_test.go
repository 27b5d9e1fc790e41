package packetcost

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	fullNode  = 110 // pods; the kubelet's default limit
	denseNode = 1000

	// aftermath is the time in which a new pod causes events: a bridge reports a new port once more after 15 seconds.
	aftermath = 16 * time.Second
)

// A podNode is a node with a container runtime. It has its state on disk and /run in memory.
type podNode struct {
	*rig.Node
	t      testing.TB
	runner chain.Runner
	list   *chain.List
	pods   int // created so far

	api   *fakeapi.Server // only an agent reads it
	agent *rig.Process
}

func newPodNode(t testing.TB) *podNode {
	testenv.Root(t)
	underlay, _ := rig.NewUnderlay(t, 1500)
	r := &podNode{t: t, Node: rig.NewNode(t, underlay, "172.16.0.1/12"), api: fakeapi.New(t)}
	r.Isolate(t)
	rig.Must(t, r.Do(func() error { return unix.Mount("tmpfs", "/run", "tmpfs", 0, "") }))
	disableIPv6(t, r.NS)

	cache, err := os.MkdirTemp("/dev/shm", "cnikit-cost-") // runtimes do not sync their cache
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(cache) })
	r.runner = r.Runner(t, r.Dir+"/opt/cni/bin", cache)
	return r
}

// disableIPv6 keeps hundreds of pods from filling the table of neighbors, which all namespaces share.
func disableIPv6(t testing.TB, ns *cnitest.Namespace) {
	rig.Must(t, ns.Do(func() error {
		return os.WriteFile("/proc/sys/net/ipv6/conf/default/disable_ipv6", []byte("1"), 0)
	}))
}

// withReference returns a node with the reference plugins, configured as flannel does. Only portmap's backend is added,
// because it would otherwise run iptables twice in each call to choose one.
func withReference(t testing.TB) *podNode {
	const plugins = "github.com/containernetworking/plugins/plugins/"
	r := newPodNode(t)
	built := testenv.Peers(t, plugins+"ipam/host-local", plugins+"main/bridge", plugins+"meta/portmap")
	require.NoError(t, os.CopyFS(r.runner.Path[0], os.DirFS(built)))

	var err error
	r.list, err = chain.Parse([]byte(`{"cniVersion": "1.0.0", "name": "reference", "plugins": [
		{"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": 1450,
			"ipam": {"type": "host-local", "subnet": "10.244.0.0/20"}},
		{"type": "portmap", "backend": "nftables", "capabilities": {"portMappings": true}}]}`))
	require.NoError(t, err)
	return r
}

// withAgent returns a node as the chart installs it, in a cluster with so many other nodes.
func withAgent(t testing.TB, peers int, objects ...fakeapi.Object) *podNode {
	return withPlugin(t, "auto", peers, objects...)
}

// withPlugin is withAgent with another value of -plugin.
func withPlugin(t testing.TB, plugin string, peers int, objects ...fakeapi.Object) *podNode {
	r := newPodNode(t)
	r.api.Put(objects...)
	r.api.Put(fakeapi.Parse("Namespace", `{"metadata": {"name": "shop"}}`)...)
	r.putNode("own", "10.244.0.0/20", "172.16.0.1")
	for i := range peers {
		r.putPeer(i)
	}

	// Like the image, this directory has the agent, and the plugins as links to one file.
	image := t.TempDir()
	built, plugins := programs(t)
	agent := filepath.Join(image, "cnikit-agent")
	for from, to := range map[string]string{built: agent, plugins: image + "/cnikit-bridge"} {
		content, err := os.ReadFile(from)
		rig.Must(t, err, os.WriteFile(to, content, 0o755))
	}
	for _, name := range []string{"ptp", "ipam", "portmap", "portmap-bridge", "portmap-ptp"} {
		require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(image, "cnikit-"+name)))
	}
	require.NoError(t, os.MkdirAll(r.runner.Path[0], 0o755))

	args := append([]string{"run", "-node=own", "-bin-dir=/opt/cni/bin", "-resync=1h"}, chartFlags()...)
	args = append(args, "-plugin="+plugin, "-kubeconfig", r.api.Listen(r.NS.Do).Kubeconfig())
	r.agent = r.Launch(t, r.Logged(t, agent, append(args, strings.Fields(*agentFlag)...)...))
	rig.Retry(t, "the agent is ready", func() (err error) {
		require.False(t, r.agent.Ended(), "the agent has ended")
		if r.list, err = chain.LoadNetwork(r.Dir+"/etc/cni/net.d", "cnikit"); err != nil {
			return err
		}
		return r.runner.Status(t.Context(), r.list)
	})

	conflist, err := os.ReadFile(r.Dir + "/etc/cni/net.d/10-cnikit.conflist")
	require.NoError(t, err)
	require.Contains(t, string(conflist), "cnikit-notices")
	require.Contains(t, string(conflist), "cnikit-portmap")
	if *programsFlag == "" { // other programs may lack the combined plugins
		require.Regexp(t, "^cnikit-portmap-", r.list.Plugins[0].Type)
	}
	return r
}

// isolation returns a policy that isolates all pods in both directions, except for one port of each other.
func isolation() fakeapi.Object {
	return fakeapi.Parse("NetworkPolicy", `{"metadata": {"namespace": "shop", "name": "isolate"},
		"spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
			"ingress": [{"from": [{"podSelector": {}}], "ports": [{"protocol": "TCP", "port": 80}]}],
			"egress": [{"to": [{"podSelector": {}}], "ports": [{"protocol": "TCP", "port": 80}]}]}}`)[0]
}

func (r *podNode) putNode(name, podCIDR, address string) {
	r.api.Put(fakeapi.Parse("Node", fmt.Sprintf(`{"metadata": {"name": %q, "uid": %[1]q}, "spec": {"podCIDRs": [%q]},
		"status": {"addresses": [{"type": "InternalIP", "address": %q}]}}`, name, podCIDR, address))...)
}

func (r *podNode) putPeer(i int) {
	podCIDR := fmt.Sprintf("10.%d.%d.0/24", 64+i/256, i%256)
	r.putNode(fmt.Sprint("peer", i), podCIDR, fmt.Sprintf("172.17.%d.%d", i/256, i%256))
}

func (r *podNode) putPod(name, status string) {
	r.api.Put(fakeapi.Parse("Pod", fmt.Sprintf(`{"metadata": {"namespace": "shop", "name": %q, "uid": %[1]q},
		"spec": {"nodeName": "own"}, "status": {%s}}`, name, status))...)
}

// schedule creates a Pod and its namespace, which lasts to the end: its removal would disturb the next measurement.
func (r *podNode) schedule() chain.Attachment {
	r.pods++
	name := fmt.Sprint("pod", r.pods)
	r.putPod(name, `"phase": "Pending"`)

	ns := rig.NewNamespace(r.t)
	disableIPv6(r.t, ns)
	return chain.Attachment{ContainerID: name, NetNS: ns.Path(), IfName: "eth0", Args: rig.KubeletArgs("shop/" + name)}
}

func (r *podNode) add(pod chain.Attachment) error {
	ips, err := rig.Attach(r.t, r.runner, r.list, pod)
	if err == nil {
		r.putPod(pod.ContainerID, fmt.Sprintf(`"phase": "Running", "podIPs": [{"ip": "%v"}]`, ips[0]))
	}
	return err
}

func (r *podNode) del(pod chain.Attachment) error {
	defer r.api.Delete("pods", "shop/"+pod.ContainerID)
	return r.runner.Del(r.t.Context(), r.list, pod)
}

// fill starts pods that stay.
func (r *podNode) fill(pods int) *podNode {
	for range pods {
		require.NoError(r.t, r.add(r.schedule()))
	}
	return r
}

// cycle starts pods at once and deletes them again. It returns the milliseconds that each step has taken.
func (r *podNode) cycle(count int, hostPort bool) (add, del float64) {
	pods := make([]chain.Attachment, count)
	for i := range pods {
		pods[i] = r.schedule()
		if hostPort {
			mapping := map[string]any{"hostPort": 8000 + i, "containerPort": 80, "protocol": "tcp"}
			pods[i].Capabilities = map[string]any{"portMappings": []any{mapping}}
		}
	}

	atOnce := func(do func(chain.Attachment) error) float64 {
		// The pause lets the agents finish, and varies because the kernel's waits end at a tick of its clock.
		time.Sleep(150*time.Millisecond + rand.N(10*time.Millisecond))

		var all sync.WaitGroup
		errs := make([]error, count)
		began := time.Now()
		for i, pod := range pods {
			all.Go(func() { errs[i] = do(pod) })
		}
		all.Wait()
		require.NoError(r.t, errors.Join(errs...))
		return 1000 * time.Since(began).Seconds()
	}
	return atOnce(r.add), atOnce(r.del)
}

// A race compares cycles on two nodes.
type race struct {
	name            string
	ours, reference *podNode
	hostPort        bool
}

// runRaces lets all nodes take turns in random order, and reports the medians.
func runRaces(b *testing.B, rounds, pods int, races ...race) {
	adds := make([][]float64, 2*len(races))
	dels := make([][]float64, 2*len(races))
	for range rounds {
		for _, i := range rand.Perm(len(adds)) {
			r := races[i/2]
			add, del := []*podNode{r.ours, r.reference}[i%2].cycle(pods, r.hostPort)
			adds[i], dels[i] = append(adds[i], add), append(dels[i], del)
		}
	}

	for i, r := range races {
		b.Run(r.name, func(b *testing.B) {
			b.ReportMetric(0, "ns/op")
			for side, name := range []string{"ours", "reference"} {
				b.ReportMetric(median(adds[2*i+side]), name+"-ADD-ms")
				b.ReportMetric(median(dels[2*i+side]), name+"-DEL-ms")
			}
		})
	}
}

// BenchmarkPodStart reports the time that a runtime waits for the whole conflist, beside the reference plugins.
func BenchmarkPodStart(b *testing.B) {
	empty := race{name: "empty", ours: withAgent(b, 2), reference: withReference(b)}
	full := race{name: "full", ours: withAgent(b, 2).fill(fullNode), reference: withReference(b).fill(fullNode)}
	isolated := race{name: "isolated", ours: withAgent(b, 2, isolation()).fill(fullNode), reference: full.reference}
	unix.Sync()
	time.Sleep(aftermath)

	runRaces(b, 41, 1, empty, full, isolated)

	// These come later, because the first host port leaves rules that each DEL then has to search.
	runRaces(b, 21, 1, race{name: "hostPort", ours: full.ours, reference: full.reference, hostPort: true})
	runRaces(b, 3, fullNode, race{name: "at-once", ours: empty.ours, reference: empty.reference})
}

// cpu returns the agent's CPU time in milliseconds.
func (r *podNode) cpu() float64 {
	var used unix.Timespec
	clock := int32(^r.agent.Process.Pid<<3 | 2) // as from clock_getcpuclockid(3)
	require.NoError(r.t, unix.ClockGettime(clock, &used))
	return float64(used.Nano()) / 1e6
}

// BenchmarkAgentCPU reports what an idle agent uses, and what one more pod adds to that.
func BenchmarkAgentCPU(b *testing.B) {
	reportAgentCPU(b,
		namedNode{"pods", withAgent(b, 2).fill(fullNode)},
		namedNode{"isolated", withAgent(b, 2, isolation()).fill(fullNode)})
}

// BenchmarkDenseNode is BenchmarkAgentCPU with ptp, and about nine times as many pods.
func BenchmarkDenseNode(b *testing.B) {
	node := withPlugin(b, "ptp", 2).fill(denseNode)
	node.api.Put(isolation()) // last, because isolated pods start more slowly
	reportAgentCPU(b, namedNode{"isolated", node})
}

type namedNode struct {
	name string
	*podNode
}

func reportAgentCPU(b *testing.B, nodes ...namedNode) {
	const events = 10
	during := func(do func()) (used []float64, seconds float64) {
		began := time.Now()
		for _, n := range nodes {
			used = append(used, -n.cpu())
		}
		do()
		for i, n := range nodes {
			used[i] += n.cpu()
		}
		return used, time.Since(began).Seconds()
	}

	time.Sleep(aftermath)
	idle, idleSeconds := during(func() { time.Sleep(30 * time.Second) })
	busy, busySeconds := during(func() {
		for range events {
			for _, n := range nodes {
				n.fill(1)
				time.Sleep(1200 * time.Millisecond)
			}
		}
		time.Sleep(aftermath)
	})

	for i, n := range nodes {
		b.Run(n.name, func(b *testing.B) {
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(idle[i]/idleSeconds, "idle-ms/s")
			b.ReportMetric((busy[i]-idle[i]*busySeconds/idleSeconds)/events, "event-ms")
		})
	}
}

func TestBothSidesStartPods(t *testing.T) {
	testenv.Long(t)
	testenv.Tool(t, "nft")
	for _, r := range []*podNode{withAgent(t, 2, isolation()), withReference(t)} {
		r.fill(1).cycle(1, true) // with a host port

		leases, err := filepath.Glob(r.Dir + "/var/lib/cni/networks/*/10.244.*")
		require.NoError(t, err)
		require.Len(t, leases, 1)
	}
}

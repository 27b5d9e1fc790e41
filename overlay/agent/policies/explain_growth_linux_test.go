package policies

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A dump collects manifests in JSON.
type dump struct {
	items []string
	pods  int
}

func (d *dump) add(version, kind, name, labels, rest string) {
	namespace, name, found := strings.Cut(name, "/")
	if !found {
		namespace, name = "", namespace
	}
	d.items = append(d.items, fmt.Sprintf(
		`{"apiVersion":%q,"kind":%q,"metadata":{"namespace":%q,"name":%q,"labels":{%s}},%s}`,
		version, kind, namespace, name, labels, rest))
}

func appLabel(app any) string { return fmt.Sprintf(`"app":"%v"`, app) }

func indexLabel(i int) string { return fmt.Sprintf(`%q:"%d"`, podIndexLabel, i) }

func selecting(labels string) string { return `"podSelector":{"matchLabels":{` + labels + `}}` }

func ipOf(first byte, node, host int) netip.Addr {
	return netip.AddrFrom4([4]byte{first, byte(node >> 8), byte(node), byte(host)})
}

// addPod adds a running pod. Pods fill one node after the other.
func (d *dump) addPod(name, labels string) {
	const perNode = 20
	node := d.pods / perNode
	d.add("v1", "Pod", name, labels,
		fmt.Sprintf(`"spec":{"nodeName":"n%d"},"status":{"podIP":"%v"}`, node, ipOf(10, node, 2+d.pods%perNode)))
	d.pods++
}

func (d *dump) addWorkload(kind, name string, replicas int) {
	d.add("apps/v1", kind, name, "", fmt.Sprintf(`"spec":{"replicas":%d,"template":{"metadata":{"labels":{%s}}}}`,
		replicas, appLabel(filepath.Base(name))))
}

func (d *dump) addPolicy(name, subject, rules string) {
	d.add("networking.k8s.io/v1", "NetworkPolicy", name, "", `"spec":{`+selecting(subject)+`,"ingress":[`+rules+`]}`)
}

// addReplicas adds StatefulSets whose pods are spread over the nodes, among other pods.
func (d *dump) addReplicas(n int, names ...string) {
	for _, name := range names {
		d.addWorkload("StatefulSet", name, n)
		for i := range n {
			d.addPod(fmt.Sprint(name, "-", i), appLabel(name))
			for j := range 9 {
				d.addPod(fmt.Sprint("team", i, "/", name, j), appLabel(j))
			}
		}
	}
}

func (d *dump) addNodes(n int) {
	for i := range n {
		d.add("v1", "Node", fmt.Sprint("n", i), appLabel(i), fmt.Sprintf(
			`"spec":{"podCIDR":"%v/25"},"status":{"addresses":[{"type":"InternalIP","address":"%v"}]}`,
			ipOf(10, i, 0), ipOf(172, i, 1)))
	}
}

func (d *dump) addClusterPolicy(i int, subject, peer string) {
	d.add("policy.networking.k8s.io/v1beta1", "ClusterNetworkPolicy", fmt.Sprint("c", i), "", fmt.Sprintf(
		`"spec":{"tier":"Admin","priority":1,"subject":{%s},"egress":[{"action":"Accept","to":[{%s}]}]}`, subject, peer))
}

func listOf(n int, item func(i int) string) string {
	items := make([]string, n)
	for i := range items {
		items[i] = item(i)
	}
	return strings.Join(items, ",")
}

func fromApp(app any) string { return `{"from":[{` + selecting(appLabel(app)) + `}]}` }

func fromBlock(i int) string {
	return fmt.Sprintf(`{"from":[{"ipBlock":{"cidr":"%v/28"}}]}`, ipOf(100, i, 0))
}

// addPolicyOfReplica opens a pod of the StatefulSet db to the others, and to a client of its own.
func addPolicyOfReplica(d *dump, i int) {
	d.addPolicy(fmt.Sprint("db", i), indexLabel(i), fromApp("db")+","+fromApp(i))
}

// A growth adds objects to the Deployment web, and the pod api with a policy that allows web.
type growth struct {
	name     string
	usual    int
	question string
	code     int
	each     func(d *dump, i int) // may be nil
	once     func(d *dump, n int) // may be nil
	layout   string               // documents or files; empty: one List
}

var growths = []growth{
	{name: "pods", usual: 500, question: "web api 80", each: func(d *dump, i int) {
		d.addPod(fmt.Sprint("p", i), appLabel(i))
	}},
	{name: "policies and pods", usual: 300, question: "web api 80", each: func(d *dump, i int) {
		d.addPod(fmt.Sprint("p", i), appLabel(i))
		d.addPolicy(fmt.Sprint("p", i), appLabel(i), fromApp("web"))
	}},
	{name: "policies of one pod", usual: 1000, question: "web api 80", each: func(d *dump, i int) {
		d.addPolicy(fmt.Sprint("client-", i), appLabel("api"), fromApp(i))
	}},
	{name: "policies with ipBlocks", usual: 90, question: "web api 80", each: func(d *dump, i int) {
		d.addPolicy(fmt.Sprint("client-", i), appLabel("api"), fromBlock(i))
	}},
	{name: "policies with ipBlocks and pods", usual: 40, question: "web api 80", each: func(d *dump, i int) {
		d.addPolicy(fmt.Sprint("client-", i), appLabel("api"), fromBlock(i)+","+fromApp(i))
	}},
	{name: "idle policies", usual: 1000, question: "web api 80", each: func(d *dump, i int) {
		d.addPolicy(fmt.Sprint("team", i, "/idle"), "", "")
	}},
	{name: "rules", usual: 500, question: "api web 80", code: 2, once: func(d *dump, n int) {
		d.addPolicy("web", appLabel("web"), listOf(n, func(i int) string { return fromApp(i) }))
	}},
	{name: "peers", usual: 500, question: "web api 80", once: func(d *dump, n int) {
		d.addPolicy("blocks", appLabel("api"), listOf(n, fromBlock))
	}},
	{name: "ports", usual: 500, question: "api web 80", code: 2, once: func(d *dump, n int) {
		ports := listOf(n, func(i int) string { return fmt.Sprintf(`{"port":%d}`, 1000+i) })
		d.addPolicy("web", appLabel("web"), `{"ports":[`+ports+`]}`)
	}},
	{name: "labels", usual: 1000, question: "web db 80", code: 2, once: func(d *dump, n int) {
		labels := listOf(n, func(i int) string { return fmt.Sprintf(`"k%d":"v"`, i) })
		d.addPod("db", labels)
		d.addPolicy("db", labels, listOf(n, func(i int) string { return fromApp(i) }))
	}},
	{name: "namespaces", usual: 1000, question: "web api 80", each: func(d *dump, i int) {
		d.addWorkload("Deployment", fmt.Sprint("team", i, "/web"), 1)
		d.addPolicy(fmt.Sprint("team", i, "/web"), "", fromApp("web"))
	}},
	{name: "two StatefulSets", usual: 20, question: "kafka db 80", once: func(d *dump, n int) {
		d.addReplicas(n, "kafka", "db")
		d.addPolicy("db", appLabel("db"), fromApp("kafka"))
	}},
	{name: "pairs of replicas", usual: 100, question: "db db 80", once: func(d *dump, n int) {
		d.addWorkload("StatefulSet", "db", n)
		d.addPolicy("db", appLabel("db"), fromApp("db"))
	}, each: func(d *dump, i int) { d.addPod(fmt.Sprint("db-", i), appLabel("db")) }},
	{name: "Deployment and StatefulSet", usual: 20, question: "web db 80", once: func(d *dump, n int) {
		d.addReplicas(n, "db")
		d.addNodes(n)
		d.addPolicy("db", appLabel("db"), fromApp("web"))
	}},
	{
		name: "replicas that policies name", usual: 10, question: "db db 80",
		once: func(d *dump, n int) { d.addWorkload("StatefulSet", "db", n) },
		each: func(d *dump, i int) {
			d.addPolicy(fmt.Sprint("db", i), indexLabel(i), fromApp("db"))
		},
	},
	{
		name: "replicas with their own rules", usual: 40, question: "db db 80",
		once: func(d *dump, n int) { d.addWorkload("StatefulSet", "db", n) },
		each: addPolicyOfReplica,
	},
	{
		name: "running replicas with their own rules", usual: 40, question: "db db 80",
		once: func(d *dump, n int) { d.addWorkload("StatefulSet", "db", n) },
		each: func(d *dump, i int) {
			d.addPod(fmt.Sprint("db-", i), appLabel("db")+","+indexLabel(i))
			addPolicyOfReplica(d, i)
		},
	},
	{name: "Services", usual: 500, question: "web api 80", each: func(d *dump, i int) {
		d.add("v1", "Service", fmt.Sprint("s", i), "",
			`"spec":{"selector":{`+appLabel("api")+`},"ports":[{"port":80,"targetPort":8080}]}`)
	}},
	{
		name: "Nodes and load balancers", usual: 500, question: "api 192.0.2.1 22",
		once: func(d *dump, n int) {
			d.addNodes(n)
			d.add("v1", "Node", "z", "", `"status":{"addresses":[{"type":"InternalIP","address":"192.0.2.1"}]}`)
		},
		each: func(d *dump, i int) {
			d.add("v1", "Service", fmt.Sprint("s", i), "", `"spec":{"externalIPs":["192.0.2.1"]}`)
		},
	},
	{name: "Nodes and ipBlocks", usual: 200, question: "web db 80", code: 2, once: func(d *dump, n int) {
		d.addNodes(n)
		d.addPod("db", appLabel("db"))
		d.addPolicy("db", appLabel("db"), listOf(n, fromBlock))
	}},
	{
		name: "Nodes and cluster policies", usual: 100, question: "api 203.0.113.1 80", code: 2,
		once: func(d *dump, n int) {
			d.addNodes(2 * n)
			d.add("networking.k8s.io/v1", "NetworkPolicy", "closed", "", `"spec":{"policyTypes":["Egress"]}`)
		},
		each: func(d *dump, i int) {
			d.addClusterPolicy(i, `"namespaces":{}`, `"nodes":{"matchLabels":{`+appLabel(i%10)+`}}`)
		},
	},
	{name: "namespaces and cluster policies", usual: 200, question: "web api 80", each: func(d *dump, i int) {
		d.addPod(fmt.Sprint("team", i, "/p"), appLabel(i))
		d.addClusterPolicy(i, `"pods":{"namespaceSelector":{},`+selecting(appLabel(i))+`}`, `"namespaces":{}`)
	}},
	{
		name: "warnings in a List", usual: 100, question: "web api 80",
		once: func(d *dump, n int) { d.addReplicas(n/4, "db") },
		each: func(d *dump, i int) {
			d.add("networking.k8s.io/v1", "NetworkPolicy", fmt.Sprint("p", i), "",
				`"spec":{"policyTypes":["Ingress"],"egress":[{}]}`)
		},
	},
	{name: "unknown fields", usual: 100, question: "web api 80", code: 1, each: func(d *dump, i int) {
		d.add("v1", "Pod", fmt.Sprint("p", i), "", fmt.Sprintf(`"field%d":1`, i))
	}},
	{name: "invalid documents", usual: 500, question: "web api 80", code: 1, layout: "documents",
		each: func(d *dump, _ int) { d.items = append(d.items, "a: {{ .Values.a }}: b"+strings.Repeat("\n#", 20)) }},
	{name: "documents", usual: 500, question: "web api 80", layout: "documents", each: func(d *dump, i int) {
		d.addWorkload("Deployment", fmt.Sprint("w", i), 1)
	}},
	{name: "files", usual: 200, question: "web api 80", layout: "files", each: func(d *dump, i int) {
		d.addWorkload("Deployment", fmt.Sprint("w", i), 1)
	}},
}

// prepare writes the manifests of a size, and returns a function that runs explain on them.
func (g growth) prepare(t testing.TB, size int) func() {
	d := &dump{}
	d.addWorkload("Deployment", "web", 1)
	d.addPod("api", appLabel("api"))
	d.addPolicy("api", appLabel("api"), fromApp("web"))
	if g.once != nil {
		g.once(d, size)
	}
	for i := 0; i < size && g.each != nil; i++ {
		g.each(d, i)
	}

	files := map[string][]string{
		"":          {`{"apiVersion":"v1","kind":"List","items":[` + strings.Join(d.items, ",\n") + "]}"},
		"documents": {strings.Join(d.items, "\n---\n")},
		"files":     d.items,
	}[g.layout]
	dir := t.TempDir()
	for i, text := range files {
		require.NoError(t, os.WriteFile(filepath.Join(dir, fmt.Sprint(i, ".yaml")), []byte(text), 0o600))
	}

	return func() {
		code, stdout, stderr := runExplain(t, "-f "+dir+" "+g.question)
		require.Equal(t, g.code, code, "%.500s%.500s", stdout, stderr)
	}
}

func cpuTime(t testing.TB) time.Duration {
	var used syscall.Rusage
	require.NoError(t, syscall.Getrusage(syscall.RUSAGE_SELF, &used))
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}

// BenchmarkExplainFiles runs explain -f on manifests of a usual size, and of ten times that.
func BenchmarkExplainFiles(b *testing.B) {
	for _, g := range growths {
		for _, size := range []int{g.usual, 10 * g.usual} {
			b.Run(fmt.Sprint(g.name, "/", size), func(b *testing.B) {
				explain, before := g.prepare(b, size), cpuTime(b)
				for b.Loop() {
					explain()
				}
				b.ReportMetric((cpuTime(b)-before).Seconds()*1000/float64(b.N), "cpu-ms/op")
			})
		}
	}
}

// Allocations do not depend on the machine's load. Work that is repeated for each pair of objects usually causes some.
func TestExplainNeedsLinearMemory(t *testing.T) {
	quick := []string{
		"two StatefulSets", "Deployment and StatefulSet", "replicas that policies name", "replicas with their own rules",
		"policies with ipBlocks", "policies with ipBlocks and pods",
	}
	for _, g := range growths {
		if !slices.Contains(quick, g.name) {
			continue
		}

		allocated := func(size int) uint64 {
			explain := g.prepare(t, size)
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			explain()
			runtime.ReadMemStats(&after)
			return after.TotalAlloc - before.TotalAlloc
		}
		assert.Less(t, allocated(g.usual), 20*allocated(g.usual/10), g.name)
	}
}

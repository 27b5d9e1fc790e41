package e2e

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/image"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const flannelPage = "run/migrate-from-flannel.md"

// migration is a cluster that changes from flannel.
type migration struct {
	*operator
	tunnel bool     // flannel's backend is vxlan
	links  []string // of flannel's routes, for each family
	pods   []*pod   // all that run
}

// TestFromFlannel runs the commands of docs/run/migrate-from-flannel.md against flanneld, with its own manifest.
func TestFromFlannel(t *testing.T) {
	testenv.Soak(t, "flannel")
	requireMachine(t)
	manifest, images := buildFlannel(t)
	for _, c := range []struct {
		backend  string
		nftables bool
		links    []string
	}{{"vxlan", false, []string{"flannel.1", "flannel-v6.1"}}, {"host-gw", true, []string{"eth0", "eth0"}}} {
		t.Run(c.backend, func(t *testing.T) {
			all := nodes()
			all[2].Minimal = false // flannel does not bring the plugin loopback
			s := start(t, cluster.Options{
				Nodes: all, Proxy: cluster.ProxyNFTables, DualStack: true, Images: []string{images},
				Plugins: []string{"flannel"}, NodeGrace: 5 * time.Minute,
			})
			o := &migration{operator: s.newOperator(t, t.TempDir()), tunnel: c.backend == "vxlan", links: c.links}
			o.clone(t)
			o.startRegistry(t)
			o.vars["PROGRAMS"] = t.TempDir() // TestProcedures covers the build with the pins
			o.shell(t, `CGO_ENABLED=0 go build -C "$TREE" -o "$PROGRAMS" ./examples/bridge-vxlan/cnikit-{agent,bridge}`)
			o.vars["GOBIN"] = o.tools
			o.run(t, "install plugin")
			o.buildChart(t)
			configured := strings.NewReplacer(`"vxlan"`, `"`+c.backend+`"`, `"EnableNFTables": false`,
				fmt.Sprintf(`"EnableNFTables": %t, "EnableIPv6": true, "IPv6Network": "fd00:10:244::/56"`, c.nftables),
			).Replace(manifest)
			require.NoError(t, os.WriteFile(filepath.Join(o.dir, "kube-flannel.yml"), []byte(configured), 0o600))
			o.migrate(t)
			o.testDrain(t)
			for name, b := range o.blocks {
				assert.True(t, o.ran[name] || b.page != flannelPage, "the block %q has not run", name)
			}
		})
	}
}

// buildFlannel returns flannel's manifest, and a file with the images that it names.
func buildFlannel(t *testing.T) (manifest, file string) {
	set, err := binaries.EnsureFlannel(t.Context(), binaries.Options{Log: t.Output()})
	require.NoError(t, err)
	here := &operator{dir: "flannel", vars: map[string]string{"FLANNELD": set.Path("flannel/flannel")}}
	module := testenv.Toolchain() + ` go list -m -f '{{.Dir}}' github.com/flannel-io/flannel`
	manifest = here.shell(t, `cat "$(`+module+`)/Documentation/kube-flannel.yml"`)
	daemon := image.Image{
		Ref: find(t, `image: (\S+/flannel:\S+)`, manifest), Env: []string{"PATH=/bin"}, Links: map[string]string{},
		Files: []image.File{
			{Path: "/opt/bin/flanneld", From: set.Path("flannel/flannel")},
			{Path: "/opt/bin/install-conf", From: set.Path("flannel/install_conf")},
			{Path: "/bin/nft", From: testenv.Tool(t, "nft")},
			{Path: "/bin/xtables", From: testenv.Tool(t, "xtables-nft-multi")},
		},
	}
	for _, name := range []string{"iptables", "iptables-restore", "ip6tables", "ip6tables-restore"} {
		daemon.Links["/bin/"+name] = "xtables"
	}
	libraries := here.shell(t, `extensions=$(echo /usr/lib/*/xtables/*.so)
		(echo $extensions; ldd "$FLANNELD" $(which nft xtables-nft-multi) $extensions) |
			grep -oE '/\S+\.so[.0-9]*' | sort -u`)
	for path := range strings.FieldsSeq(libraries) {
		daemon.Files = append(daemon.Files, image.File{Path: path, From: path})
	}
	plugin := image.Image{
		Ref: find(t, `image: (\S+/flannel-cni-plugin:\S+)`, manifest), Env: []string{"PATH=/bin"},
		Files: []image.File{
			{Path: "/flannel", From: set.Path("flannel/plugin")}, {Path: "/bin/cp", From: testenv.Tool(t, "busybox")},
		},
	}
	return manifest, imageFile(t, daemon, plugin)
}

// These are lines of check.
const (
	flannelCarries  = `ok +flannel +carries this node's traffic; .* flannel=bypass`
	flannelBypassed = `ok +flannel +no longer carries this node's traffic; next, .* flannel=remove`
	flannelRemoved  = `note +flannel +is gone, but \d of its pods`
)

func (o *migration) migrate(t *testing.T) {
	o.shell(t, "kubectl apply -f kube-flannel.yml; kubectl -n kube-flannel rollout status daemonset kube-flannel-ds")
	old := o.addPods(t, "old")
	doomed := []*pod{o.addPortPod(t, "doomed1", o.nodes[0]), o.addPortPod(t, "doomed2", o.nodes[1])}
	for _, n := range o.nodes {
		shellOn(t, n, "sysctl net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.eth0.rp_filter=2") // strict on flannel's devices
		// Its mode nftables does not undo this policy.
		if o.tunnel {
			shellOn(t, n, "iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")
		}
	}

	var young []*pod
	o.requireFlows(t, old, func() {
		o.run(t, "flannel beside")
		o.awaitStep(t, flannelCarries, o.links...)
		o.awaitNoTestNamespace(t)
		young = o.addPods(t, "young")
		for _, p := range young {
			calls := o.calls(t, p.node, bridgePlugin, "ADD")
			require.NotEmpty(t, calls, p.name)
			require.Contains(t, calls[len(calls)-1].Args, "K8S_POD_NAME="+p.name)
		}
		requireStreams(t, slices.Concat(old, young))
		requireUntouched(t, young[0], old[1], func() { o.advance(t) })
		for _, p := range doomed {
			o.requireCleanDelete(t, p)
		}
	})
	o.testPolicy(t, young[1], young[2], old[0], old[1])

	if o.tunnel {
		o.goBackAfterRemoval(t, []*pod{old[0], young[1], old[2]})
	} else { // flanneld deletes our routes before it writes its own
		o.goBack(t)
	}
	o.requireFlows(t, []*pod{young[0], old[1], young[2]}, func() { o.run(t, "flannel hand back") })
	requireStreams(t, slices.Concat(old, young, o.addPods(t, "again")))
	o.requireNoRestarts(t)
	for _, p := range young {
		o.requireCleanDelete(t, p)
	}
	o.run(t, "flannel finish")
	for _, n := range o.nodes {
		left := shellOn(t, n, "ip link; nft list ruleset; ls /etc/cni/net.d /opt/cni/bin")
		assert.NotContains(t, withoutStaleProxyChains(left), "cnikit", n.Name())
	}
	requireStreams(t, old)
}

// testDrain covers only the first step of a migration with a drain, because the nodes cannot reboot.
func (o *migration) testDrain(t *testing.T) {
	o.run(t, "flannel drain")

	assert.Empty(t, o.shell(t, "kubectl get pods -o name"))
	assert.Len(t, strings.Fields(o.shell(t, "kubectl -n kube-flannel get pods -o name")), len(o.nodes))
}

// requireStreams is requireAllPairs without the largest packet, because flannel-v6.1 has a smaller MTU than the pods.
func requireStreams(t *testing.T, pods []*pod) {
	for i, from := range pods {
		for _, to := range pods[:i] {
			for _, at := range to.ips {
				requireTCP(t, from, to, at)
			}
		}
	}
}

// advance goes from the first step to the last, with a restart of flanneld and a step back.
func (o *migration) advance(t *testing.T) {
	o.run(t, "flannel bypass")
	o.awaitStep(t, flannelBypassed, device)

	// At its start, flanneld deletes a demoted route to a subnet without a lease, and keeps the others. With vxlan
	// that takes 100 seconds, because it first retries the IPv6 route to each of the two other nodes.
	shellOn(t, o.nodes[0], fmt.Sprintf("ip route add 10.244.200.0/24 via %v proto 77 metric 33554432", o.nodes[1].Addr()))
	o.run(t, "flannel again")
	o.awaitStep(t, flannelBypassed, device)
	o.awaitMarkedRoutes(t, " metric 33554432")

	o.run(t, "flannel back")
	o.awaitMarkedRoutes(t, "")

	o.goBack(t)
	o.run(t, "flannel bypass")
	o.awaitStep(t, flannelBypassed, device)

	o.run(t, "flannel remove")
	o.awaitStep(t, flannelRemoved, device)
	assert.NotContains(t, o.shell(t, "kubectl get nodes -o jsonpath='{..annotations}'"), "flannel")
	for _, n := range o.nodes {
		assert.NotRegexp(t, `(?i)flannel|subnet.env|metric 33554432`,
			shellOn(t, n, "ip link; ip route; ip -6 route; nft list ruleset; ls /etc/cni/net.d; ls /run/flannel"), n.Name())
	}
}

// awaitMarkedRoutes waits until each node has one IPv4 route with flanneld's protocol to each other node, and no more.
// metric is in the notation of ip-route(8), which omits the metric 0.
func (o *migration) awaitMarkedRoutes(t *testing.T, metric string) {
	t.Helper()
	route := regexp.MustCompile(`(?m)^\S+ via \S+ dev \S+` + metric + `( onlink)? *$`)

	await(t, "routes with protocol 77"+metric, func() string {
		for _, n := range o.nodes {
			routes := shellOn(t, n, "ip -4 route show proto 77")
			peers := len(o.nodes) - 1
			if len(route.FindAllString(routes, -1)) != peers || strings.Count(routes, " via ") != peers {
				return n.Name() + ": " + routes
			}
		}
		return ""
	})
}

// goBack returns to the first step. With host-gw an agent may restore its IPv6 route before flanneld writes its own.
func (o *migration) goBack(t *testing.T) {
	o.run(t, "flannel back")
	o.run(t, "flannel again")
	if !o.tunnel {
		await(t, "flannel has all routes", func() string {
			out := o.retry(t, "flannel check")
			if !strings.Contains(out, "lacks routes") {
				return ""
			}
			o.run(t, "flannel again")
			return out
		})
	}
	o.awaitStep(t, flannelCarries, o.links...)
}

// goBackAfterRemoval is goBack under traffic, for nodes without flannel's devices. flanneld announces its node before
// it brings its new devices up (RegisterNetwork of its vxlan backend), so a peer can send to a device that is down.
// Only datagrams between pods may be lost, and no more than were sent during that function.
func (o *migration) goBackAfterRemoval(t *testing.T, pods []*pod) {
	o.requireFlows(t, pods, func() { o.run(t, "flannel back") })

	startFlannel := func() {
		o.run(t, "flannel again")
		o.awaitStep(t, flannelCarries, o.links...)
	}
	o.requireFlowsWithLoss(t, pods, startFlannel, func(from, to *pod) int {
		if to.node == nil { // the masqueraded flow takes no tunnel
			return 0
		}
		return int(max(o.registrationTime(t, from.node), o.registrationTime(t, to.node))/interval) + 1
	})
}

// registrationTime returns how long a node's flanneld has spent in RegisterNetwork, by its log.
func (o *migration) registrationTime(t *testing.T, n *cluster.Node) time.Duration {
	log := o.shell(t, "kubectl -n kube-flannel logs -c kube-flannel "+
		"$(kubectl -n kube-flannel get pods -o name --field-selector spec.nodeName="+n.Name()+")")
	timeOf := func(message string) time.Time {
		at, err := time.Parse("0102 15:04:05", find(t, `(?m)^I(\d+ \S+) .*\] `+message, log))
		require.NoError(t, err)
		return at
	}

	took := timeOf("Cleaning-up unused traffic manager rules").Sub(timeOf("VXLAN config"))
	t.Logf("flanneld of %s registered its network in %v", n.Name(), took)
	return took
}

// awaitStep waits until check has a line on every node, and the nodes send over the links.
func (o *migration) awaitStep(t *testing.T, line string, links ...string) {
	t.Helper()
	await(t, line, func() string {
		out := o.retry(t, "flannel check")
		if len(regexp.MustCompile(line).FindAllString(out, -1)) != len(o.nodes) {
			return out
		}
		return o.otherRoute(t, links)
	})
}

// otherRoute returns a route to a pod of another node that does not use the link of its family, or "".
func (o *migration) otherRoute(t *testing.T, links []string) string {
	for _, n := range o.nodes {
		for _, p := range o.pods[:len(o.nodes)] {
			for i, ip := range p.ips {
				route := shellOn(t, n, "ip route get "+ip.String())
				if p.node != n && !strings.Contains(route, " dev "+links[i%len(links)]+" ") {
					return n.Name() + ": " + route
				}
			}
		}
	}
	return ""
}

// requireFlows checks that fn does not disturb any pair of the pods, nor a masqueraded stream to another node.
func (o *migration) requireFlows(t *testing.T, pods []*pod, fn func()) {
	o.requireFlowsWithLoss(t, pods, fn, func(_, _ *pod) int { return 0 })
}

// requireFlowsWithLoss is requireFlows with a limit for the lost datagrams of each pair.
func (o *migration) requireFlowsWithLoss(t *testing.T, pods []*pod, fn func(), limit func(from, to *pod) int) {
	outside := &pod{name: "outside", ns: pods[1].node.Namespace(), ips: []netip.Addr{pods[1].node.Addr()}}
	pairs := [][2]*pod{{pods[0], outside}}
	for i, from := range pods {
		for _, to := range pods[:i] {
			pairs = append(pairs, [2]*pod{from, to})
		}
	}
	for _, pair := range pairs {
		for _, at := range pair[1].ips { // a flow must not begin before the routes
			requireTCP(t, pair[0], pair[1], at)
		}
		inner := fn
		fn = func() { requireLimitedLoss(t, pair[0], pair[1], inner, func() int { return limit(pair[0], pair[1]) }) }
	}
	fn()
}

// addPods runs a pod on each node, and checks that their addresses are new.
func (o *migration) addPods(t *testing.T, prefix string) []*pod {
	added := o.runPods(t, prefix, o.nodes...)
	for _, p := range added {
		for _, other := range o.pods {
			require.NotEqual(t, other.ips[0], p.ips[0])
			require.NotEqual(t, other.ips[1], p.ips[1])
		}
	}
	o.pods = append(o.pods, added...)
	return added
}

const flannelHostPort = 7001

func (o *migration) addPortPod(t *testing.T, name string, n *cluster.Node) *pod {
	spec := podSpec(n.Name())
	spec.Containers[0].Ports = []core.ContainerPort{{ContainerPort: flannelHostPort, HostPort: flannelHostPort}}
	_, err := o.core.Pods(user).Create(t.Context(), &core.Pod{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: spec},
		metav1.CreateOptions{})
	require.NoError(t, err)
	p := o.awaitPod(t, name)
	o.pods = append(o.pods, p)
	return p
}

// requireCleanDelete checks that a pod leaves nothing, although another plugin has attached it.
func (o *migration) requireCleanDelete(t *testing.T, p *pod) {
	if strings.HasPrefix(p.name, "doomed") {
		o.requireHostPort(t, p)
	}
	id := strings.Fields(shellOn(t, p.node, "cat /var/lib/cni/networks/cbr0/"+p.ips[0].String()))[0]
	assert.FileExists(t, p.node.Path("/var/lib/cni/flannel/"+id))
	ports := func() int { return strings.Count(shellOn(t, p.node, "ip -o link show master cni0"), "\n") }
	before := ports()
	o.deletePods(t, p.name)
	o.pods = slices.DeleteFunc(o.pods, func(other *pod) bool { return other == p })
	await(t, p.name+" has left nothing", func() string {
		if ports() != before-1 {
			return "its interface"
		}
		return shellOn(t, p.node, fmt.Sprintf(`(ls /var/lib/cni/flannel /var/lib/cni/networks/cbr0; iptables-save
			ip6tables-save) 2>&1 | grep -wE '%s|%s|%s|dports? %d' || true`, id, p.ips[0], p.ips[1], flannelHostPort))
	})
}

func (o *migration) requireHostPort(t *testing.T, p *pod) {
	var listener net.Listener
	require.NoError(t, p.ns.Do(func() (err error) {
		listener, err = net.Listen("tcp4", fmt.Sprint(":", flannelHostPort))
		return err
	}))
	defer listener.Close()
	require.NoError(t, o.nodes[2].Namespace().Do(func() error {
		conn, err := net.DialTimeout("tcp4", netip.AddrPortFrom(p.node.Addr(), flannelHostPort).String(), patience)
		if err != nil {
			return err
		}
		return conn.Close()
	}))
}

// testPolicy isolates old pods from one pod.
func (o *migration) testPolicy(t *testing.T, outsider, friend *pod, isolated ...*pod) {
	o.run(t, "flannel policies")

	// A later change by the install page must not undo the migration's steps.
	o.run(t, "get values")
	o.shell(t, "echo 'events: true' >>values.yaml")
	o.run(t, "options")
	require.Contains(t, o.agents(t, "args"), "-flannel=remove")

	o.shell(t, "kubectl label pod "+outsider.name+" outsider=yes")
	policy := object(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: friends, namespace: default}, spec: {podSelector: {},
    ingress: [{from: [{podSelector: {matchExpressions: [{key: outsider, operator: DoesNotExist}]}}]}]}}`)
	o.apply(t, policy)
	defer o.remove(t, policy)
	await(t, "the policy holds for old pods", func() string {
		for _, p := range isolated {
			for _, ip := range p.ips {
				if _, err := outsider.ns.Ping(t.Context(), cnitest.Ping{To: ip, Timeout: time.Second}); err == nil {
					return fmt.Sprint(outsider.name, " reaches ", ip)
				}
			}
		}
		return ""
	})
	requireAllPairs(t, append(isolated, friend)...)
}

func (o *migration) requireNoRestarts(t *testing.T) {
	for _, p := range o.pods {
		now, err := o.core.Pods(user).Get(t.Context(), p.name, metav1.GetOptions{})
		require.NoError(t, err)
		require.Equal(t, p.ips[0].String(), now.Status.PodIP)
		require.Zero(t, now.Status.ContainerStatuses[0].RestartCount, p.name)
	}
}

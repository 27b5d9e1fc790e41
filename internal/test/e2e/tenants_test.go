package e2e

import (
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/image"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	tenantProgram    = "tenant-networks"
	shopVNI, bankVNI = 1100, 1200
)

// tenancy is a cluster with a primary network, Multus, and the network of examples/tenant-networks.
type tenancy struct {
	*operator
	besideOurs bool                            // The primary network is cnikit's.
	steady     []*pod                          // Each node has a pod with only the primary network.
	before     map[*cluster.Node]cnitest.State // These are the nodes before the deployment.
	shop, bank []*member                       // Each tenant has a pod on each node.
	macs       []string                        // The tenants' pods have sent from these addresses.
}

// TestTenantNetworks runs examples/tenant-networks beside flanneld, and beside our own network with policies.
//
// CNIKIT_MULTUS is the absolute path of Multus's thin plugin. The default is a stand-in, see the folder multus.
func TestTenantNetworks(t *testing.T) {
	testenv.Soak(t, "tenants")
	requireMachine(t)
	testenv.BridgeNetfilter(t)
	testenv.Tool(t, "conntrack")
	testenv.Tool(t, "ping")
	multus := findMultus(t)
	project := generateProject(t, "secondary-network", tenantProgram)
	options := cluster.Options{
		Nodes:     []cluster.NodeOptions{{Name: "node1", Containerd: cluster.Containerd16}, {Name: "node2"}, {Name: "node3"}},
		DualStack: true, NodeGrace: 5 * time.Minute,
		Images: []string{assembleImage(t, project), buildShell(t)}, Plugins: []string{"multus", "flannel"},
	}

	t.Run("flannel", func(t *testing.T) {
		manifest, images := buildFlannel(t)
		options := options
		options.Proxy = cluster.ProxyIPTables
		options.Images = append(options.Images, images)
		c := &tenancy{operator: startWithoutImage(t, options).newOperator(t, project)}

		c.vars["MANIFEST"] = strings.Replace(manifest, `"EnableNFTables": false`,
			`"EnableNFTables": false, "EnableIPv6": true, "IPv6Network": "fd00:10:244::/56"`, 1)
		c.shell(t, `kubectl apply -f - <<<"$MANIFEST"; kubectl -n kube-flannel rollout status daemonset kube-flannel-ds`)
		c.installMultus(t, multus, "10-flannel.conflist")
		c.test(t)
	})

	t.Run("cnikit", func(t *testing.T) {
		options := options
		options.Proxy = cluster.ProxyNFTables

		// Multus passes on a result in the newest version of our conflist, which containerd 1.6 cannot read.
		options.Nodes = slices.Clone(options.Nodes)
		options.Nodes[0].Containerd = cluster.Containerd24
		c := &tenancy{operator: start(t, options).newOperator(t, project), besideOurs: true}

		tree, err := filepath.Abs(root)
		require.NoError(t, err)
		c.vars["TREE"] = tree
		c.shell(t, `cd "$TREE"; "$(scripts/helm.sh)" install cnikit "$CHART" -n kube-system`)
		c.settled(t)
		c.installMultus(t, multus, "10-cnikit.conflist")
		c.test(t)
	})
}

func (c *tenancy) test(t *testing.T) {
	shellOn(t, c.nodes[0], forwardPolicy("DROP"))
	c.steady = c.runPods(t, "steady", c.nodes...)
	requireStreams(t, c.steady)

	c.useSecondNode(t)
	c.before = map[*cluster.Node]cnitest.State{}
	for _, n := range c.nodes {
		c.before[n] = wholeState(t, n)
	}

	requireUntouched(t, c.steady[0], c.steady[1], func() { t.Log(c.shell(t, "make deploy")) })
	t.Run("the guide's tenants", c.testGuide)

	c.define(t, "shop", shopVNI)
	c.define(t, "bank", bankVNI)
	c.shop = c.join(t, "shop", 1, c.nodes...)
	c.bank = c.join(t, "bank", 1, c.nodes...)

	if c.besideOurs {
		t.Run("a NetworkPolicy holds beside the segments", c.testPolicy)
	}
	t.Run("two tenants share a subnet", c.testOneSubnet)
	t.Run("check finds nothing", c.requireCleanChecks)
	t.Run("conntrack has no flow of a segment", c.testConntrack)
	t.Run("a Service takes no packet of a segment", c.testService)
	t.Run("the node's processes are out of reach", c.testProcesses)
	t.Run("the node routes nothing out of a segment", c.testRoutes)
	t.Run("only nodes can send into a segment", c.testOnlyNodesSend)
	t.Run("a host port takes no datagram of a segment", c.testHostPort)
	t.Run("a MAC address moves", c.testMACMoves)
	t.Run("a deleted bridge returns", c.testDrift)
	t.Run("the node sends nothing into a segment", c.testNodeIsSilent)
	t.Run("segments work behind the FORWARD policy DROP", c.testForwardDrop)
	t.Run("a pod cannot join another namespace's segment", c.testForeignSegment)
	t.Run("an edit takes no VNI", c.testEdit)
	t.Run("a VNI changes hands", c.testVNIChangesHands)
	t.Run("the agents are killed", c.testAgentsKilled)
	t.Run("check still finds nothing", c.requireCleanChecks)
	t.Run("uninstall leaves the nodes as they were", c.testUninstall)
}

// useSecondNode creates the state that later steps leave behind although it isn't the tenant network's: the chains of
// iptables for a FORWARD policy, and those of the primary network for its first host port.
func (c *tenancy) useSecondNode(t *testing.T) {
	const listPorts = "ip -o link show master cni0 | cut -d: -f2"
	n := c.nodes[1]
	shellOn(t, n, forwardPolicy("DROP")+";"+forwardPolicy("ACCEPT"))

	ports := shellOn(t, n, listPorts)
	c.runWithHostPorts(t)
	c.deletePods(t, "port")
	await(t, "the runtime has removed the pod", func() string {
		if now := shellOn(t, n, listPorts); now != ports {
			return "the bridge has the ports " + now
		}
		return ""
	})
}

const shellImage = "localhost/shell:1"

// buildShell returns the file of an image that stands in for the one in two-tenants.yaml.
func buildShell(t *testing.T) string {
	return imageFile(t, image.Image{
		Ref: shellImage, Env: []string{"PATH=/bin"},
		Files: []image.File{{Path: "/bin/busybox", From: testenv.Tool(t, "busybox")}},
		Links: map[string]string{"/bin/sleep": "busybox", "/bin/ping": "busybox"},
	})
}

// testGuide runs the commands of the guide. Its tenants stay until the uninstall.
func (c *tenancy) testGuide(t *testing.T) {
	c.shell(t, `sed -E 's|image: [^,]+|image: `+shellImage+`|' two-tenants.yaml | kubectl apply -f -`)

	guide := fileText(t, root, "docs/sdk/build-a-secondary-network.md")
	commands := find(t, "(?s)```sh\n(for tenant .*?)```", guide)
	failing := regexp.MustCompile(`(?m)^(.*)# doesn't$`)
	require.Regexp(t, failing, commands)
	t.Log(c.shell(t, failing.ReplaceAllString(commands, "if $1; then exit 1; fi")))
}

// inAgentOf returns the command line that runs a command in the agent of a DaemonSet on a node.
func inAgentOf(daemonSet string, n *cluster.Node, command string) string {
	return fmt.Sprintf(`kubectl -n kube-system exec -c agent "$(kubectl -n kube-system get pods -o name \
		-l app.kubernetes.io/name=%[1]s --field-selector spec.nodeName=%s)" -- %[1]s %[3]s`, daemonSet, n.Name(), command)
}

// requireCleanChecks requires that check succeeds, which it does only without faults and warnings.
func (c *tenancy) requireCleanChecks(t *testing.T) {
	for _, n := range c.nodes {
		// An agent reports the datagrams that it has dropped for a minute.
		await(t, "the check on "+n.Name()+" succeeds", func() string {
			if out, err := c.execute(t, inAgentOf(tenantProgram, n, "check")); err != nil {
				return fmt.Sprintf("%v: %s", err, out)
			}
			return ""
		})
		if c.besideOurs {
			t.Log(c.inAgent(t, n, "check"))
		}
	}
}

// testPolicy denies all traffic of one tenant's pods. The policy stays in force for the other steps.
func (c *tenancy) testPolicy(t *testing.T) {
	requireAllPairs(t, c.steady[0], c.bank[1].primary)
	c.apply(t, object(t, `{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: deny-all, namespace: bank}, spec: {podSelector: {}, policyTypes: [Ingress, Egress]}}`))
	c.awaitPolicy(t)
	requireAllPairs(t, podsOf(c.bank...)...)
}

func (c *tenancy) awaitPolicy(t *testing.T) {
	for _, m := range c.bank {
		await(t, "the policy isolates "+m.name, func() string {
			for _, ip := range m.primary.ips {
				if _, err := c.steady[0].ns.Ping(t.Context(), cnitest.Ping{To: ip, Timeout: silence}); err == nil {
					return fmt.Sprint("a ping reaches ", ip)
				}
			}
			return ""
		})
	}
}

// testDrift deletes the bridges of both tenants on a node. Each pod must return to its own.
func (c *tenancy) testDrift(t *testing.T) {
	_, shop := portOf(t, c.shop[1])
	_, bank := portOf(t, c.bank[1])
	shellOn(t, c.nodes[1], "ip link del "+shop+"; ip link del "+bank)

	for _, tenant := range [][]*member{c.shop, c.bank} {
		tenant[0].frames.awaitText(t, "after the repair", func(text string) { tenant[1].broadcast(t, text) })
	}
	c.testOneSubnet(t)
}

// testAgentsKilled kills the agents on all nodes, and keeps them down while pods come and go.
func (c *tenancy) testAgentsKilled(t *testing.T) {
	const daemonSet = "kubectl -n kube-system patch daemonset " + tenantProgram
	const listAgents = "grep -slx " + tenantProgram + " /proc/[0-9]*/comm | cut -d/ -f3"
	n := c.nodes[1]
	c.join(t, "shop", 30, n)

	outage := func() {
		for _, n := range c.nodes {
			require.NoError(t, n.StopKubelet(t.Context())) // which would start the agent again
			shellOn(t, n, "kill -KILL $("+listAgents+")")
		}
		c.shell(t, daemonSet+` -p '{"spec": {"template": {"spec": {"nodeSelector": {"no": "node"}}}}}'
			kubectl -n kube-system delete pods --force -l app.kubernetes.io/name=`+tenantProgram)
		for _, n := range c.nodes {
			require.NoError(t, n.StartKubelet(t.Context()))
		}

		c.createPod(t, "shop", "host31", n, definitionName)
		c.awaitRefusal(t, "shop", "host31", "agent")
		requireStreams(t, append(c.runPods(t, "meanwhile", c.nodes[:2]...), c.steady[2]))
		c.shell(t, "kubectl -n shop delete pod host30 --timeout=3m")
		for _, n := range c.nodes {
			require.Empty(t, shellOn(t, n, listAgents))
			c.requireNotFalse(t, n)
		}

		c.shell(t, daemonSet+` -p '{"spec": {"template": {"spec": {"nodeSelector": {"no": null}}}}}'
			kubectl -n kube-system rollout status daemonset `+tenantProgram)
		requireAllPairs(t, c.shop[0].pod, c.awaitMember(t, "shop", 31).pod)
	}
	requireUntouched(t, c.steady[0], c.steady[1], func() { requireUntouched(t, c.shop[0].pod, c.shop[1].pod, outage) })
}

func (c *tenancy) testUninstall(t *testing.T) {
	if c.besideOurs {
		c.awaitPolicy(t)
		c.shell(t, "kubectl -n bank delete networkpolicy deny-all")
	}

	requireUntouched(t, c.steady[0], c.steady[1], func() {
		// These definitions stay, so the uninstaller has segments to remove.
		c.shell(t, "for space in shop bank; do kubectl -n $space delete --all --timeout=3m pods; done")
		t.Log(c.shell(t, find(t, "(?s)## Uninstall\n.*?```sh\n(.*?)```", fileText(t, c.dir, "README.md"))))
	})

	await(t, "the nodes are as they were", func() (differences string) {
		for _, n := range c.nodes {
			if diff := c.before[n].Diff(wholeState(t, n)); diff != "" {
				differences += fmt.Sprintf("\n%s:\n%s", n.Name(), diff)
			}
		}
		return differences
	})
	for _, n := range c.nodes {
		c.requireNotFalse(t, n)
	}
	requireStreams(t, append(c.runPods(t, "later", c.nodes[:2]...), c.steady[2]))
	assert.NotContains(t, c.shell(t, `kubectl get -A -o yaml nodes,pods,daemonsets,serviceaccounts,clusterroles,\
clusterrolebindings,flowschemas | grep -v localhost/`), tenantProgram) // a Node lists its images
}

// wholeState returns a node's network with its sysctls, and the files of networks. It omits what follows the cluster's
// objects: kube-proxy's rules, the handles of our policy rules, and the cache of the ports of the primary bridge.
func wholeState(t *testing.T, n *cluster.Node) cnitest.State {
	state := ground(t, n)
	state = append(state, strings.Split(shellOn(t, n, `sysctl -e net.ipv4 net.ipv6 net.bridge 2>/dev/null
		find /run/`+tenantProgram+`/* /var/lib/cni -path '*`+tenantProgram+`*' 2>/dev/null || true`), "\n")...)

	policyHandle := regexp.MustCompile(`^(nft rule inet cnikit_policy_cnikit \S+) handle \d+`)
	for i, line := range state {
		state[i] = policyHandle.ReplaceAllString(line, "$1")
	}
	slices.Sort(state)

	primaryBridge := strings.TrimSpace(shellOn(t, n, "ip -o link show cni0 | cut -d: -f1"))
	return slices.DeleteFunc(state, regexp.MustCompile(`kube-proxy|KUBE-|-bridge-`+primaryBridge+`\.ports`).MatchString)
}

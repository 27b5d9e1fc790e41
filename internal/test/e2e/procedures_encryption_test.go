package e2e

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// testEncryption changes a running network to WireGuard and back, and then installs one with WireGuard.
func (o *operator) testEncryption(t *testing.T) {
	o.shell(t, "cp '"+o.provideWireGuard(t)+"' values.yaml")
	o.vars["POD_RANGES"] = cluster.PodRanges
	o.run(t, "install")
	o.settled(t)
	pods := o.runPods(t, "steady", o.nodes...)
	requireAllPairs(t, pods...)
	out, err := o.execute(t, o.text(t, "send with wireguard"))
	require.Error(t, err, "the first step is skipped")
	require.Contains(t, out, "would not reach the nodes that still have vxlan")

	requireUntouched(t, pods[0], pods[1], func() {
		o.run(t, "receive wireguard")
		o.checkAllNodes(t)
		expectMTU(t, wireguardMTU, pods)
		o.requirePath(t, pods, device)
		o.run(t, "send with wireguard")
		o.requirePath(t, pods, wireguardDevice)
		o.run(t, "end vxlan")
		o.checkAllNodes(t)
		o.requirePodRanges(t)
	})
	for _, n := range o.nodes {
		require.Empty(t, shellOn(t, n, "ip link show type vxlan; ss -Huln sport = 4789"))
		require.Equal(t, "600\n", shellOn(t, n, "stat -c %a /var/lib/cnikit/wireguard.key"))
	}
	o.rotateKey(t, pods[0], pods[1])
	requireAllPairs(t, pods...)

	requireUntouched(t, pods[0], pods[1], func() {
		o.run(t, "back to vxlan")
		expectMTU(t, podMTU, pods)
		o.requirePath(t, pods, device)
	})
	o.run(t, "forget keys")
	require.NotContains(t, o.shell(t, "kubectl get nodes -o jsonpath='{..annotations}'"), "cnikit.io/")
	o.requireNoWireGuard(t)
	o.requirePodRanges(t) // the value stays, and applies to VXLAN too
	requireAllPairs(t, pods...)
	o.run(t, "drain")
	o.removeWithHelm(t)

	o.provideWireGuard(t)
	o.run(t, "install with wireguard")
	o.settled(t)
	o.checkAllNodes(t)
	o.requirePodRanges(t)
	pods = o.runPods(t, "encrypted", o.nodes...)
	expectMTU(t, wireguardMTU, pods)
	requireAllPairs(t, pods...)
	o.requirePath(t, pods, wireguardDevice)
	o.run(t, "drain")
	o.removeWithHelm(t)
	o.requireNoWireGuard(t)
}

// expectMTU waits until running pods have an MTU, which later checks of their pairs require.
func expectMTU(t *testing.T, mtu int, pods []*pod) {
	t.Helper()
	for _, p := range pods {
		p.mtu = mtu
		awaitMTU(t, p, mtu)
	}
}

// checkAllNodes repeats the block, because the first handshakes may take some seconds.
func (o *operator) checkAllNodes(t *testing.T) {
	t.Helper()
	o.retry(t, "check all nodes")
}

// requirePath checks the device through which two pods send to each other.
func (o *operator) requirePath(t *testing.T, pods []*pod, device string) {
	t.Helper()
	for i, p := range pods {
		for _, ip := range pods[1-i].ips {
			require.Contains(t, shellOn(t, p.node, "ip route get "+ip.String()), " dev "+device+" ")
		}
	}
}

// requirePodRanges checks that packets for unknown nodes are dropped.
func (o *operator) requirePodRanges(t *testing.T) {
	t.Helper()
	for _, n := range o.nodes {
		routes := shellOn(t, n, "ip -4 route; ip -6 route")
		for cidr := range strings.SplitSeq(cluster.PodRanges, ",") {
			require.Contains(t, routes, "blackhole "+cidr)
		}
	}
}

func (o *operator) requireNoWireGuard(t *testing.T) {
	t.Helper()
	for _, n := range o.nodes {
		require.Empty(t, shellOn(t, n, `ls /var/lib/cnikit
			(ip -o link; ip route; nft list tables) | grep -E 'cnikit.wg|wireguard' || true`), n.Name())
	}
}

// rotateKey replaces the key of one node under traffic, and prints the gap.
func (o *operator) rotateKey(t *testing.T, from, to *pod) {
	o.vars["POD"] = strings.TrimSpace(o.shell(t,
		"kubectl -n kube-system get pods -o name -l "+agentLabel+" --field-selector spec.nodeName="+to.node.Name()))
	before := o.run(t, "public keys")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	flow, err := cnitest.OpenUDP(ctx, from.ns, to.ns, to.ips[0], interval)
	require.NoError(t, err)
	ended := make(chan cnitest.FlowReport, 1)
	go func() { ended <- flow.Run(ctx) }()
	running := &flows{all: []*cnitest.Flow{flow}, names: []string{"UDP"}}
	running.phase(t)
	key := strings.TrimSpace(o.run(t, "rotate key"))
	running.phase(t)
	stop()
	t.Log("during the rotation:", <-ended)
	require.NotContains(t, before, key)
	require.Contains(t, o.run(t, "public keys"), key)
}

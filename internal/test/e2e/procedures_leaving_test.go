package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// nextConflist is a network of the reference plugins, which uses our bridge as flannel does. Its name sorts after ours.
const nextConflist = `{"cniVersion": "1.0.0", "name": "next", "plugins": [{"type": "bridge", "bridge": "cni0",
	"isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "CIDR"}}]}`

// testLeaving uninstalls from nodes with two DaemonSets, after a plain "helm uninstall" and another network's
// installation. As long as one DaemonSet has a pod on a node, the other's can start there without an agent.
func (o *operator) testLeaving(t *testing.T) {
	o.run(t, "install")
	o.run(t, "two pods")
	o.shell(t, strings.ReplaceAll(o.text(t, "two pods"), "talk", "listen"))
	o.shell(t, "helm -n kube-system uninstall cnikit --wait")
	for _, n := range o.nodes {
		cidr := o.shell(t, "kubectl get node "+n.Name()+" -o jsonpath='{.spec.podCIDR}'")
		shellOn(t, n, "echo '"+strings.Replace(nextConflist, "CIDR", cidr, 1)+"' >/etc/cni/net.d/10-next.conflist")
	}

	o.run(t, "drain")
	o.run(t, "pause daemonsets")
	o.run(t, "clean nodes")
	o.run(t, "uninstall")
	o.run(t, "resume daemonsets")

	// The pods are ready once the kubelet reaches them.
	o.shell(t, "kubectl rollout status daemonset talk listen")
	require.Equal(t, "2 2", o.shell(t, "kubectl get daemonsets -o jsonpath='{.items[*].status.numberReady}'"))
	require.NotContains(t, o.shell(t, "kubectl get daemonsets -o jsonpath='{..nodeSelector}'"), "paused")
	for _, n := range o.nodes {
		require.Equal(t, "2\n", shellOn(t, n, "ip -o link show master cni0 | wc -l"))
		left := shellOn(t, n, "ip -o link; nft list ruleset; find /etc/cni /opt/cni")
		require.NotContains(t, withoutStaleProxyChains(left), "cnikit")
	}

	o.shell(t, "kubectl delete daemonsets talk listen --cascade=foreground")
	for _, n := range o.nodes {
		shellOn(t, n, "rm /etc/cni/net.d/10-next.conflist; ip link del cni0")
	}
	o.requireRemoved(t)
}

// withoutStaleProxyChains removes the chains of the network test's deleted Services from nft's output. They have our
// name in theirs, but belong to kube-proxy, which flushes them at once and deletes them only in a later sync.
func withoutStaleProxyChains(ruleset string) string {
	stale := regexp.MustCompile(`chain (service|endpoint|external)-\w{8}-cnikit-test-\S+ \{\s*\}`)
	return stale.ReplaceAllString(ruleset, "")
}

func TestOnlyStaleProxyChainsAreIgnored(t *testing.T) {
	const service = "chain service-TQX3UI34-cnikit-test-jn5lm/server-2/tcp/ {\n"
	require.Empty(t, withoutStaleProxyChains(service+"\t}"))

	for _, leftover := range []string{service + "\t\tdrop\n\t}", "chain cnikit {\n\t}", "table inet cnikit {\n}"} {
		require.Equal(t, leftover, withoutStaleProxyChains(leftover))
	}
}

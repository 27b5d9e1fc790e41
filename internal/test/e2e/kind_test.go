package e2e

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestKind follows a first-time operator on a real kind cluster, whose nodes have kubeadm and systemd, unlike those of
// package cluster. After the tutorial come a reset and rejoin, a deleted conflist directory, a NetworkPolicy,
// firewalld, a reboot and the uninstall. One worker uses the bridge, which needs br_netfilter; the other has ptp,
// systemd-resolved and udev.
//
// It creates its own cluster, unless CNIKIT_KIND names one from the tutorial's first step. It resets and reconfigures
// the workers of that cluster, and does not delete it. Each step after "tutorial" needs only the first two:
//
//	make soak-kind RUN='TestKind/(hosts|tutorial|rejoin)'
//
// To keep a cluster in the sandbox, run "make soak-kind" once to fill the caches, and then work in
// "scripts/kind/sandbox.sh run bash".
func TestKind(t *testing.T) {
	testenv.Soak(t, "kind")
	testenv.BridgeNetfilter(t)
	k := startKind(t)

	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"hosts", k.prepareHosts},
		{"tutorial", k.tutorial},
		{"rejoin", k.rejoin},
		{"conflists", k.deleteConflists},
		{"policy", k.policy},
		{"firewalld", k.firewalld},
		{"reboot", k.reboot},
		{"uninstall", k.uninstall},
	} {
		if !t.Run(step.name, step.run) {
			k.describe(t)
			return // the next step would find its remains
		}
	}
}

// hideBridgeNetfilter wraps a node's runc so that containers don't see the sysctls of br_netfilter, which is how the
// agent detects it. The nodes share a kernel, so one of them cannot really lack the module.
const hideBridgeNetfilter = `runc=$(command -v runc)
[ -e "$runc.real" ] || cp "$runc" "$runc.real"
install /dev/stdin "$runc.new" <<'EOF'
#!/bin/sh
for argument; do
	[ "$flag" != --bundle ] || sed -i 's|"maskedPaths":\[|&"/proc/sys/net/bridge",|' "$argument/config.json"
	flag=$argument
done
exec "$0.real" "$@"
EOF
mv "$runc.new" "$runc"`

// prepareHosts makes one worker look like a new server: it runs systemd-resolved and udev, and lacks br_netfilter.
func (k *kindCluster) prepareHosts(t *testing.T) {
	k.installPackages(t, k.bridge, "dbus firewalld nftables")
	k.installPackages(t, k.ptp, "dbus firewalld nftables systemd-resolved udev")
	for _, node := range k.workers() {
		k.on(t, node, "systemctl disable firewalld; systemctl start dbus")
	}

	k.on(t, k.ptp, hideBridgeNetfilter)

	// udev does not start in a container by default, and must not act on the machine's other devices.
	k.on(t, k.ptp, "find /usr/lib/udev/rules.d -type f ! -name '*net*' -delete")
	k.overrideUnit(t, k.ptp, "systemd-udevd", "Unit", "ConditionPathIsReadWrite=")
	k.on(t, k.ptp, "systemctl unmask systemd-udevd; systemctl start systemd-udevd")

	// LLMNR is what sends multicast to each new pod.
	k.on(t, k.ptp, "systemctl enable --now systemd-resolved")
	require.Contains(t, k.on(t, k.ptp, "resolvectl llmnr"), "Global: yes")

	k.awaitSuccess(t, "kube-proxy is in iptables mode",
		"kubectl -n kube-system logs daemonset/kube-proxy | grep 'Using iptables Proxier'")
}

func (k *kindCluster) tutorial(t *testing.T) {
	require.Regexp(t, `(?s)worker +NotReady.*worker +10\.244\.`, k.run(t, "bare nodes"))

	require.Contains(t, k.shell(t, blockWith(t, "run/tutorial.md", "make deploy")), "all probes passed")
	require.Contains(t, k.run(t, "ready nodes"), "all probes passed")

	// These pods stay for the other steps.
	k.run(t, "two pods")
	require.Equal(t, k.get(t, "pods -l app=talk", "{.items[1].metadata.name}")+"\n", k.run(t, "talk"))
	k.requireWorkers(t)
}

// requireWorkers checks that the workers still differ as prepareHosts intended.
func (k *kindCluster) requireWorkers(t *testing.T) {
	t.Helper()
	require.NotEmpty(t, k.on(t, k.bridge, "ip link show master cni0"))

	require.Contains(t, k.on(t, k.ptp, "cat /etc/cni/net.d/10-cnikit.conflist"), `"cnikit-portmap-ptp"`)
	require.Empty(t, k.on(t, k.ptp, "ip link show type bridge"))
	k.on(t, k.ptp, "systemctl is-active systemd-resolved; systemctl is-active systemd-udevd")
}

// requireHealthy waits for the tutorial's pods and the agents, then tests new pods. It returns that test's output.
func (k *kindCluster) requireHealthy(t *testing.T) string {
	t.Helper()
	k.awaitSuccess(t, "the tutorial's pods talk", k.text(t, "talk"))
	k.awaitSuccess(t, "the status is healthy", "kubectl cnikit status")

	out := k.run(t, "ready nodes")
	require.Contains(t, out, "all probes passed")
	require.NotContains(t, k.shell(t, "kubectl cnikit status"), codes.SpoofedPackets)
	k.requireWorkers(t)
	return out
}

// rejoin turns each worker into a new Node without a reboot, so the old Node's conflist, state and devices remain. The
// tutorial's DaemonSet has a pod for it that starts together with the agent.
func (k *kindCluster) rejoin(t *testing.T) {
	for _, node := range k.workers() {
		before := k.get(t, "node "+node, "{.spec.podCIDR}")

		k.on(t, node, "kubeadm reset -f")
		k.shell(t, "kubectl delete node "+node)
		k.on(t, node, "kubeadm join --config /kind/kubeadm.conf --skip-phases=preflight") // as kind does

		k.awaitSuccess(t, node+" has a Pod CIDR", "kubectl get node "+node+" -o jsonpath={.spec.podCIDR} | grep /")
		require.NotEqual(t, before, k.get(t, "node "+node, "{.spec.podCIDR}"))
		k.awaitPods(t, node)
	}

	k.requireHealthy(t)
}

// awaitPods waits until all pods of a worker are ready in its Pod CIDR, and the tutorial's answers another node.
func (k *kindCluster) awaitPods(t *testing.T, node string) {
	t.Helper()
	podCIDR := netip.MustParsePrefix(k.get(t, "node "+node, "{.spec.podCIDR}"))
	isReady := func(c core.PodCondition) bool { return c.Type == core.PodReady && c.Status == core.ConditionTrue }

	awaitSlowly(t, fmt.Sprintf("the pods of %s work in %v", node, podCIDR), func() string {
		var pods []core.Pod
		list := k.get(t, "pods -A --field-selector spec.nodeName="+node, "{.items}")
		require.NoError(t, json.Unmarshal([]byte(list), &pods))

		var talk netip.Addr
		for _, p := range pods {
			ip, _ := netip.ParseAddr(p.Status.PodIP) // no prefix contains the zero value
			switch {
			case !p.Spec.HostNetwork && !podCIDR.Contains(ip):
				return fmt.Sprintf("%s has the IP %q", p.Name, p.Status.PodIP)
			case !slices.ContainsFunc(p.Status.Conditions, isReady):
				return p.Name + " is not ready"
			case p.Labels["app"] == "talk":
				talk = ip
			}
		}

		if !talk.IsValid() {
			return "the tutorial's pod is missing"
		}
		return k.on(t, k.controlPlane, fmt.Sprintf("timeout 3 bash -c ': </dev/tcp/%v/80' || echo no answer", talk))
	})
}

// deleteConflists does what many guides advise after a reset. containerd loses its watch on the directory, so it misses
// the conflist that the agent restores.
func (k *kindCluster) deleteConflists(t *testing.T) {
	k.on(t, k.bridge, "rm -rf /etc/cni/net.d")

	// The agent still mounts the deleted directory, until its liveness probe has it restarted.
	k.awaitSuccess(t, "the conflist is back", k.engine+" exec "+k.bridge+" ls /etc/cni/net.d/10-cnikit.conflist")
	k.awaitFinding(t, k.bridge, codes.NodeNotReady, "restart containerd")

	k.on(t, k.bridge, "systemctl restart containerd")
	k.requireHealthy(t)
}

// shopPod is a pod for the policies of network-policy.md. Its arguments are its name and its node.
const shopPod = `apiVersion: v1
kind: Pod
metadata: {name: %[1]s, namespace: shop, labels: {app: %[1]s}}
spec:
  nodeName: %[2]s
  terminationGracePeriodSeconds: 1
  containers:
    - name: server
      image: docker.io/library/busybox:1.37
      command: [sh, -c, "hostname >/index.html; httpd -f -h / -p 5432"]
      readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}`

// policy applies the guide's first policies. They stay, so the later steps test enforcement too.
func (k *kindCluster) policy(t *testing.T) {
	page, err := os.ReadFile(root + "/docs/run/network-policy.md")
	require.NoError(t, err)
	example := func(heading string) string { return find(t, "(?s)## "+heading+"\n.*?```yaml\n(.*?)```", string(page)) }

	k.shell(t, "kubectl create namespace shop")
	k.awaitSuccess(t, "the namespace admits pods", "kubectl -n shop get serviceaccount default")
	k.applyManifest(t, example("Default deny"))
	k.applyManifest(t, fmt.Sprintf(shopPod, "web", k.bridge))
	k.applyManifest(t, fmt.Sprintf(shopPod, "db", k.ptp))
	k.shell(t, "kubectl -n shop wait --for=condition=Ready --timeout=3m pods --all")

	// An accusation comes some seconds after a pod's start. It is only an advisory, which leaves the status healthy.
	for began := time.Now(); time.Since(began) < 30*time.Second; time.Sleep(3 * time.Second) {
		require.NotContains(t, k.shell(t, "kubectl cnikit status"), codes.SpoofedPackets)
	}

	callDB := fmt.Sprintf(" -- timeout 3 wget -qO- http://%s:5432", k.get(t, "-n shop pod db", "{.status.podIP}"))
	k.requireTimeout(t, "kubectl -n shop exec web"+callDB)

	k.applyManifest(t, example("Allow a connection"))
	k.awaitSuccess(t, "web reaches db", "kubectl -n shop exec web"+callDB)
	k.requireTimeout(t, "kubectl exec daemonset/talk"+callDB)

	require.Regexp(t, `policy: +IPv4 [1-9]`, k.requireHealthy(t))
}

// requireTimeout runs a "kubectl exec" whose command must be stopped by busybox's timeout.
func (k *kindCluster) requireTimeout(t *testing.T, command string) {
	t.Helper()
	out, err := k.execute(t, command)
	require.ErrorContains(t, err, "exit status 143", "%s: %s", command, out)
}

// firewalld starts the firewall on both workers, and follows our advice once the agents complain.
func (k *kindCluster) firewalld(t *testing.T) {
	for _, node := range k.workers() {
		// firewalld uses nftables, but older versions also flush iptables, where a node has the rules for Docker's DNS.
		k.overrideUnit(t, node, "firewalld", "Service",
			"InaccessiblePaths=-/usr/sbin/xtables-nft-multi -/usr/sbin/xtables-legacy-multi")
		k.on(t, node, "firewall-offline-cmd --add-port=10250/tcp") // the kubelet
		k.on(t, node, "systemctl enable --now firewalld")
		k.awaitFinding(t, node, codes.FirewallDropsTunnel, "firewalld")
	}

	for _, node := range k.workers() {
		k.on(t, node, blockWith(t, "run/prepare-hosts.md", "--zone=trusted"))
	}
	k.requireHealthy(t)
	require.NotContains(t, k.shell(t, "kubectl cnikit status"), "firewall-", "not even an advisory may remain")

	k.allowDirectRoutes(t)
}

// allowDirectRoutes follows the further advice for direct routes, and returns to the tunnel.
func (k *kindCluster) allowDirectRoutes(t *testing.T) {
	for _, node := range k.workers() {
		subnet := strings.Fields(k.on(t, node, "ip -4 route show dev eth0 proto kernel"))[0]
		k.on(t, node, strings.ReplaceAll(blockWith(t, "run/prepare-hosts.md", "--new-policy"), "192.0.2.0/24", subnet))
	}

	require.Contains(t, k.shell(t, "make deploy HELMFLAGS=--set=directRoutes=same-link"), "all probes passed")
	require.Contains(t, k.on(t, k.ptp, "ip route show proto 155"), "dev eth0")
	require.NotContains(t, k.shell(t, "kubectl cnikit status --check"), "firewall-")

	k.shell(t, "make deploy SKIP_TEST=yes HELMFLAGS=--set=directRoutes=never")
}

// reboot cuts the power of each worker. It may return with another address.
func (k *kindCluster) reboot(t *testing.T) {
	const firewall = "systemctl is-active firewalld || true"
	for _, node := range k.workers() {
		before := k.on(t, node, firewall)
		k.shell(t, k.engine+" restart -t 0 "+node)

		k.awaitPods(t, node)
		require.Equal(t, before, k.on(t, node, firewall))
	}

	k.requireHealthy(t)
}

func (k *kindCluster) uninstall(t *testing.T) {
	k.run(t, "drain")
	k.shell(t, "kubectl delete daemonset talk --cascade=foreground")

	k.run(t, "clean nodes")
	require.Contains(t, k.run(t, "removal log"), "10-cnikit.conflist")
	k.run(t, "uninstall")

	awaitSlowly(t, "the API has nothing of the network", func() string { return k.shell(t, remainsInAPI) })
	for _, node := range k.allNodes() {
		require.Empty(t, k.on(t, node, remainsOnNode), node)
	}
	k.shell(t, "kubectl wait --for=condition=Ready=false --timeout=3m nodes --all")
}

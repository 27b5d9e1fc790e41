package cluster

import (
	"context"
	_ "embed"
	"fmt"
	"path/filepath"
	"strings"
)

// kubeletConfig returns a KubeletConfiguration for a shared machine: it does not affect
// processes outside the node's own cgroup, and does not add iptables rules. It works with
// versions 1 and 2 of cgroups.
func (n *Node) kubeletConfig() entry {
	var dns []string
	if n.cluster.DNS {
		dns = []string{dnsService}
	}
	return entry{
		"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
		"address": n.addr.String(), "healthzBindAddress": "127.0.0.1",
		"authentication": entry{"anonymous": entry{"enabled": true}, "webhook": entry{"enabled": false}},
		"authorization":  entry{"mode": "AlwaysAllow"},
		"cgroupDriver":   "cgroupfs", "cgroupRoot": "/" + n.machineName, "failCgroupV1": false,
		"enforceNodeAllocatable":   []string{"none"},
		"containerRuntimeEndpoint": "unix://" + containerdSocket,
		"staticPodPath":            "/etc/kubernetes/manifests",
		"failSwapOn":               false, "oomScoreAdj": 0, "makeIPTablesUtilChains": false,
		"resolvConf": "", "maxPods": 110, "clusterDNS": dns, "clusterDomain": "cluster.local",
		// The disk is the machine's, so evicting pods would not free it. One threshold replaces all the defaults.
		"evictionHard":                entry{"memory.available": "50Mi"},
		"imageGCHighThresholdPercent": 100,
		"nodeStatusUpdateFrequency":   "1s", "nodeLeaseDurationSeconds": 4, "syncFrequency": "5s",
		"eventRecordQPS": 50, "kubeAPIQPS": 100, "kubeAPIBurst": 200, "registryPullQPS": 0,
		"shutdownGracePeriod": "0s",
	}
}

// addresses returns the InternalIPs of the Node.
func (n *Node) addresses() string {
	var all []string
	for _, addr := range n.underlay.addresses(n.addr) {
		all = append(all, addr.String())
	}
	return strings.Join(all, ",")
}

// StartKubelet starts the kubelet, which registers the Node. If the kubelet runs, it returns an error.
func (n *Node) StartKubelet(context.Context) (err error) {
	if err := n.canStart("kubelet", n.kubelet); err != nil {
		return err
	}
	file := filepath.Join(n.dir, "kubelet.json")
	if err := writeJSON(file, n.kubeletConfig()); err != nil {
		return fmt.Errorf("start kubelet of %s: %w", n.options.Name, err)
	}
	n.kubelet, err = n.machine.startComponent(n.logs(), "kubelet", nil, n.cluster.Binaries.Path("kube/kubelet"),
		"--config="+file, "--kubeconfig="+n.kubeconfig, "--hostname-override="+n.options.Name,
		"--node-ip="+n.addresses(), "--node-labels=topology.kubernetes.io/zone="+n.options.Name,
		"--cert-dir=/var/lib/kubelet/pki", "--v=2")
	return err
}

// coredns is the usual deployment of CoreDNS, without a resolver for other domains.
//
//go:embed coredns.yaml
var coredns string

// startDNS creates the pods of the DNS, if the cluster has one.
func (c *Cluster) startDNS(ctx context.Context) error {
	if !c.options.DNS {
		return nil
	}
	apply := c.Kubectl(ctx, "apply", "--filename=-")
	apply.Stdin = strings.NewReader(coredns)
	if out, err := apply.CombinedOutput(); err != nil {
		return fmt.Errorf("start DNS: %w: %s", err, out)
	}
	return nil
}

// startProxy starts kube-proxy, if the cluster has it and the node does not hold it back.
func (n *Node) startProxy(ctx context.Context) error {
	if n.cluster.Proxy == "" || n.options.LateProxy {
		return nil
	}
	return n.StartProxy(ctx)
}

// StartProxy starts kube-proxy on a node with LateProxy. If kube-proxy runs, it returns an error.
func (n *Node) StartProxy(context.Context) (err error) {
	if err := n.canStart("kube-proxy", n.proxy); err != nil {
		return err
	}
	// It must not write the limits of the connection table, which belong to the machine.
	n.proxy, err = n.machine.startComponent(n.logs(), "kube-proxy", nil, n.cluster.Binaries.Path("kube/kube-proxy"),
		"--kubeconfig="+n.kubeconfig, "--hostname-override="+n.options.Name, "--proxy-mode="+n.cluster.Proxy,
		"--detect-local-mode=NodeCIDR", "--conntrack-max-per-core=0", "--conntrack-min=0", "--v=2")
	return err
}

// Package cluster runs a Kubernetes cluster of real components on this machine, for
// tests: etcd, an API server, a controller manager and a scheduler, and nodes that each
// have a containerd and a kubelet. Start with [Start].
//
// Each node has its own network, mount and PID namespace: it has its own /etc, /opt,
// /var/lib, /var/log and /run, sees only its own processes, and reaches the other nodes and
// the control plane through an IPv4 underlay. [Node.Kill] is a power-off, [Node.Boot] starts
// the node again with its disk. Outside of the namespaces a cluster has cgroups called
// cnikit-e2e-ID-… and a directory [Options.Dir]/ID. [Cluster.Close] removes them; Options.Dir
// stays, with a lock file.
//
// A cluster has no pod network: a Node stays NotReady until a network is installed. The reference plugins bridge,
// host-local, loopback and portmap are in /opt/cni/bin of each node (but see [NodeOptions].Minimal), and each call of a
// plugin is recorded; see [Node.Calls]. kube-proxy, DNS and IPv6 on the underlay are optional, see [Options].
//
// A cluster cannot outlive the process that started it: the init of each namespace ends
// together with that process, and ends the other processes. A janitor, the only process
// outside, then removes cgroups and directory. If the janitor is killed too, the next [Start]
// removes the rest.
//
// The package needs root, Linux 5.8 or later with VXLAN, bridge, veth and overlayfs, a
// cgroup2 hierarchy (pure or hybrid), runc, and the programs of coreutils and util-linux. Use
// it only for tests.
package cluster

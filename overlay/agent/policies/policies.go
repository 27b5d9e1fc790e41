// Package policies is the feature of package agent that enforces Kubernetes NetworkPolicies and
// ClusterNetworkPolicies from a pod's first packet. It also limits each pod to its own IPs, even while the cluster has
// no policy; see [Options].Routers.
//
// Pods start without the agent and the API server if the agent knows that their namespace has no policies. All other
// pods wait until their rules are in force. That needs a plugin that sends notices, as cnikit-bridge and cnikit-ptp do.
// Behind another plugin, chain [github.com/cnikit/cnikit/overlay/policy/guard.Notices]; otherwise the agent warns that
// new pods are unprotected until the kubelet reports their IPs. Failures are reported as warnings, because the rules in
// the kernel keep working.
//
// A waiting ADD fails after 5 seconds if the agent is down, 6 seconds if the API server is, and 20 seconds if the pod's
// rules do not reach the kernel. DEL never needs the agent, and STATUS, CHECK and GC need it only with -serve=notices.
// A pod that starts without the agent is recorded, so a later policy isolates it even before the kubelet reports it.
// If the agent cannot create its socket, pods of namespaces that may have policies wait; the others start if the gate
// file is writable or no policy exists.
//
// An agent that starts without the API server stops auditing removed namespaces at once, except for broadcast,
// multicast and link-local packets. Other changes of audit mode wait for its first lists.
//
// The feature adds the [explain command], and lists the isolated pods in the status command. With -f, explain reads at
// most 64 MiB, and a YAML List needs 30 times its size in memory. It checks each pair of a StatefulSet's replicas,
// so its time grows faster than their number if hundreds of them have policies of their own.
//
// The agent needs permission to list and watch pods, namespaces, networkpolicies, clusternetworkpolicies and
// customresourcedefinitions. It also patches pods/status to publish the IPs of starting pods; without that permission
// it warns, and other nodes wait for the kubelet's report. It uses the informers of [kube.API] where the program has
// them. See the guides to [NetworkPolicy] and [ClusterNetworkPolicy].
//
// [explain command]: https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md#explain-a-denial
// [NetworkPolicy]: https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md
// [ClusterNetworkPolicy]: https://github.com/cnikit/cnikit/blob/main/docs/run/network-policy.md#set-cluster-wide-rules
package policies

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/guard"
	"github.com/cnikit/cnikit/reconcile"
)

// Options sets the defaults of the feature's flags. Each field's comment names its flag. The zero value
// enforces all policies, unless the cluster is disabled, as with -source=file.
type Options struct {
	Disabled bool // -network-policy=false: the agent removes the rules of an earlier agent

	SkipOwnNode bool // -network-policy-own-node=false: a pod reaches its own node, whatever its egress policies say
	SkipCluster bool // -network-policy-cluster=false: ignore ClusterNetworkPolicies

	Routers []string // -network-policy-routers: namespaces whose pods may send from any address

	// SkipPublish is -network-policy-publish=false: other nodes learn a starting pod's IPs only from the kubelet.
	// Publish, which asks for the default, overrides it.
	SkipPublish, Publish bool

	Log      bool         // -network-policy-log: log denied packets; audit mode does so, too
	LogGroup uint16       // -network-policy-log-group: the nflog group; default 9655
	Audit    policy.Audit // -network-policy-audit and -network-policy-audit-namespaces
}

// Feature returns the feature that enforces the cluster's policies. It must come after the cluster's own feature.
//
// To drop policies from a program, first ship a release with [Options].Disabled. If you only remove the feature, the
// last rules stay in force until uninstall.
func Feature(cluster *kube.Cluster, o Options) agent.Feature {
	s := &settings{Options: o, cluster: cluster, on: !o.Disabled, ownNode: !o.SkipOwnNode, clusterPolicies: !o.SkipCluster}
	s.Routers = slices.Clone(s.Routers) // the flag appends
	s.Publish = o.Publish || !o.SkipPublish

	return agent.Feature{
		Name: "policies", Title: "NetworkPolicy",
		Flags: cli.Yielding(s.define), Configure: s.configure, Start: s.start, Check: s.check, Uninstall: remove,
		Commands: []agent.Command{explainCommand()},
	}
}

// settings holds the feature's options as the flags have set them.
type settings struct {
	Options
	cluster *kube.Cluster
	flags   *flag.FlagSet

	on              bool // -network-policy
	ownNode         bool // -network-policy-own-node
	clusterPolicies bool // -network-policy-cluster

	enforcer *policy.Enforcer // set when the feature starts, which is before the filter's Watch
}

func (s *settings) define(f *flag.FlagSet) {
	s.flags = f
	f.BoolVar(&s.on, "network-policy", s.on, "enforce NetworkPolicies from a pod's first packet; only with "+
		"-source kube; needs RBAC list and watch on pods, namespaces and networkpolicies")
	f.BoolVar(&s.ownNode, "network-policy-own-node", s.ownNode,
		"also apply egress policies to connections from a pod to its own node")
	f.BoolVar(&s.clusterPolicies, "network-policy-cluster", s.clusterPolicies, "with -network-policy, also enforce "+
		"ClusterNetworkPolicies; needs RBAC list and watch on clusternetworkpolicies and customresourcedefinitions")
	f.Var((*namespaces)(&s.Routers), "network-policy-routers",
		"comma-separated `namespaces` of router pods, which may send from any address and so bypass all policies")
	f.BoolVar(&s.Publish, "network-policy-publish", s.Publish,
		"with -network-policy, publish a starting pod's IPs before the kubelet does; needs RBAC patch on pods/status")
	s.defineDenials(f)
}

// configure validates the flags. With policies on, it makes the plugins obey the gate file and, unless all pods are
// audited, tells the filter which clients are safe to SNAT.
func (s *settings) configure(c *agent.Config) error {
	given := func(name string) bool { return s.flags != nil && cli.Given(s.flags, name) }
	if s.cluster != nil && s.cluster.Disabled && !given("network-policy") {
		s.on = false // only Kubernetes has policies
	}

	switch {
	case s.on && (s.cluster == nil || s.cluster.Disabled):
		return errors.New("-network-policy: policies come from the Kubernetes API; " +
			"use -source kube, or -network-policy=false")
	case s.Publish && given("network-policy-publish") && !s.on && !given("network-policy"):
		// An explicit -network-policy=false is no mistake: operators append it to the flags of the manifest.
		return errors.New("-network-policy-publish: needs -network-policy; set that too, or omit this flag")
	}

	c.Serve.Gate = c.Serve.Gate || s.on
	if s.on && !s.Audit.All {
		c.Filter.Clients = func(tunnel netip.Addr) [][2]netip.Addr { return s.enforcer.Alike(tunnel) }
	}
	return nil
}

func (s *settings) start(n *agent.Node) (agent.Hooks, error) {
	if s.on {
		return s.startEnforcing(n)
	}

	// Remove an earlier agent's rules, which would isolate the next pods that get the same IPs.
	var once sync.Once // a kernel without nftables would fail forever
	return agent.Hooks{PrivatePages: explainPages(nil), Run: func(ctx context.Context) error {
		c := n.Config()
		once.Do(func() {
			if err := removeTables(ctx, c); err != nil {
				c.Log.Warn("the NetworkPolicy rules of a previous agent may still be in place", "error", err)
			}
		})
		return withCode(codes.PolicyGateError, removeFiles(c)) // retried until the disk is writable
	}}, nil
}

func (s *settings) check(context.Context, agent.Config) error {
	if !s.on {
		return nil
	}
	return policy.CheckKernel() // the agent itself reports a missing br_netfilter
}

// remove deletes the tables and the state files.
func remove(ctx context.Context, c agent.Config) error {
	return errors.Join(removeTables(ctx, c), removeFiles(c))
}

// removeTables deletes the policy and anti-spoofing tables.
func removeTables(ctx context.Context, c agent.Config) error {
	err := policy.Cleanup(ctx, policy.Config{Network: c.Network, Bridge: c.Conflist.Bridge})
	return errors.Join(err, (&guard.Guard{Network: c.Network}).Remove())
}

// removeFiles deletes the state files, which a later agent with -network-policy would mistake for the latest state.
func removeFiles(c agent.Config) (err error) {
	if !host.IsPlain(c.Network) { // the paths would be in another directory
		return nil
	}

	gate := remote.GatePath(conflist.Socket(c.DataDir, c.Network))
	for _, path := range []string{gate, localPodsPath(c), localPodsPath(c) + stagedSuffix, tieredPath(c)} {
		err = errors.Join(err, removeFile(path))
	}
	return err
}

// namespaces is the value of the flag -network-policy-routers.
type namespaces []string

var _ flag.Value = (*namespaces)(nil)

// Set implements [flag.Value].
func (n *namespaces) Set(list string) error {
	for _, name := range text.List(list) {
		if strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-") != "" {
			return fmt.Errorf("%q is not the name of a namespace; write names such as vpn,vms", name)
		}
		*n = append(*n, name)
	}
	return nil
}

// String implements [flag.Value].
func (n *namespaces) String() string { return strings.Join(*n, ",") }

// defaultLogGroup is far from the low nflog groups that ulogd and other network plugins use.
const defaultLogGroup = 9655

// defineDenials defines the flags for the log of denied packets and for audit mode.
func (s *settings) defineDenials(f *flag.FlagSet) {
	s.LogGroup = cmp.Or(s.LogGroup, defaultLogGroup)
	s.Audit.Namespaces = slices.Clone(s.Audit.Namespaces) // the flag appends

	f.BoolVar(&s.Log, "network-policy-log", s.Log,
		"log denied packets with their pod names, rate-limited, at level info")
	f.Var((*logGroup)(&s.LogGroup), "network-policy-log-group",
		"nflog `group` for that log; no other program on the node may use it")
	f.BoolVar(&s.Audit.All, "network-policy-audit", s.Audit.All,
		"enforce no policy: count and log packets that would be denied, but let them pass")
	f.Var((*namespaces)(&s.Audit.Namespaces), "network-policy-audit-namespaces",
		"audit only these comma-separated `namespaces`; Admin tier denials still apply")
}

func (o Options) audits() bool { return o.Audit.All || len(o.Audit.Namespaces) > 0 }

// withDenials adds denial logging and audit mode to an enforcer's configuration.
func (o Options) withDenials(c policy.Config) policy.Config {
	c.Audit = &o.Audit
	if o.Log || o.audits() {
		c.LogGroup = cmp.Or(o.LogGroup, defaultLogGroup)
		// The agent's rate limit for similar log lines would let one pod drown out the others. The kernel's is fair.
		c.Log = cli.LimitOnlyFaults(c.Log)
	}
	return c
}

// audited returns the sorted namespaces in audit mode; "*" is the whole cluster.
func (o Options) audited() []string {
	if o.Audit.All {
		return []string{"*"}
	}
	return slices.Compact(slices.Sorted(slices.Values(o.Audit.Namespaces)))
}

func (o Options) auditNotes() reconcile.Findings {
	note := reconcile.Finding{Level: reconcile.Note, Code: codes.PolicyAudit}
	switch {
	case o.Audit.All:
		note.Message = "audit mode: no policy is enforced; denied packets are counted and logged, but not dropped"
	case o.audits():
		note.Message = "audit mode: denied packets are counted and logged, but not dropped, " +
			"for pods in the namespaces " + strings.Join(o.audited(), ", ")
	default:
		return nil
	}
	return reconcile.Findings{note}
}

// denialMetrics returns the metrics for denied packets and audit mode. Their label is pod_namespace, because
// Prometheus usually sets "namespace" to that of the agent's pod.
func denialMetrics(e *policy.Enforcer, o Options) []agent.Metric {
	read := func(audited bool) func(func(float64, ...string)) {
		return func(add func(float64, ...string)) {
			all, _ := e.Denials() // the last values if reading fails; the engine reports that
			for _, d := range all {
				direction := "ingress"
				if d.Egress {
					direction = "egress"
				}
				if d.Audited == audited {
					add(float64(d.Packets), d.Namespace, direction)
				}
			}
		}
	}

	const dropped, audited = false, true
	labels := []string{"pod_namespace", "direction"}
	return []agent.Metric{{
		Name: "cnikit_policy_denied_packets_total", Labels: labels, Read: read(dropped),
		Help: "Packets that the policies of this node's pods have dropped.",
	}, {
		Name: "cnikit_policy_audited_packets_total", Labels: labels, Read: read(audited),
		Help: "Packets that the policies of this node's pods would have dropped without audit mode.",
	}, {
		Name: "cnikit_policy_audit_mode", Labels: labels[:1],
		Help: "1 for each namespace in audit mode; * is the whole cluster.",
		Read: func(add func(float64, ...string)) {
			for _, namespace := range o.audited() {
				add(1, namespace)
			}
		},
	}}
}

// logGroup is the value of the flag -network-policy-log-group.
type logGroup uint16

var _ flag.Value = (*logGroup)(nil)

// Set implements [flag.Value].
func (g *logGroup) Set(text string) error {
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil || n == 0 {
		return errors.New("is not an nflog group; write a number from 1 to 65535")
	}
	*g = logGroup(n)
	return nil
}

// String implements [flag.Value].
func (g *logGroup) String() string { return strconv.Itoa(int(*g)) }

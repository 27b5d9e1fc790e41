// Package kube is the feature of package agent for Kubernetes. It reads the topology from the cluster's Nodes, and can
// publish annotations, Events and a condition on the agent's own Node.
//
// The source needs the RBAC verbs get, list and watch on nodes. Start with [Cluster]; a program that has informers
// returns them from its Connect. [Watch] reads a resource of the program's own.
//
// The feature adds the cleanup command, which removes the network's annotations and conditions after its agents are
// gone. It needs a ClusterRole with list on nodes, pods and daemonsets, and patch on nodes/status and pods/status.
//
// # Several networks in a cluster
//
// Give each network its own [Cluster].AnnotationPrefix before its first release. After a later change, old and new
// agents do not see each other's addresses, tunnels and keys, and operators must set their annotations again.
//
// Some things describe the Node, and so have no prefix. All networks read the same label for the site, unless
// SiteLabel names another. A Node has one NetworkUnavailable condition, so only one network may set Condition. A
// secondary agent never does, and writes annotations only with a prefix of its own.
package kube

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
	"github.com/cnikit/cnikit/reconcile"
)

// A Cluster holds the settings for the Kubernetes API. A field whose comment names a flag supplies that flag's default
// and receives its parsed value. The zero value reads the Nodes with the pod's service account.
type Cluster struct {
	// AnnotationPrefix is a DNS name such as "mynet.example.com" that replaces "cnikit.io" in Node annotations and in
	// the Pod condition. Without it the network shares these with the reference network; a secondary agent then only
	// reads the addresses there, and cannot advertise.
	AnnotationPrefix string
	// AgentSelector (-selector of cleanup) matches the labels of the agents' DaemonSet and pods, such as
	// "app.kubernetes.io/name=mynet". cleanup waits until they are gone, and removes nothing without a selector.
	AgentSelector string

	Kubeconfig   string   // -kubeconfig: absolute path; default: the service account
	AddressTypes []string // -address-types: Node address types, preferred first; default InternalIP
	SiteLabel    string   // -site-label: the Node label that names its site; default cnikit.io/site

	// PublicAddress (-public-address) is published for a node behind NAT: one address of each family, or "none".
	// It needs Advertise.
	PublicAddress string

	Advertise bool // -advertise: publish the backend's tunnel and data; needs RBAC patch on nodes/status
	Events    bool // -events: record Events on the Node; needs RBAC create on events in the default namespace
	Condition bool // -node-condition: maintain the NetworkUnavailable condition; needs RBAC patch on nodes/status

	Disabled bool // -source=file: the agent keeps its source, which is a file by default

	// Connect returns the program's client configuration and informers, given the value of Kubeconfig. It may be nil.
	// Only commands that read the API call it, after the flags are parsed, and never again once it has succeeded. That
	// makes it the place to create and start informers, which must run as long as the agent. It must not wait for them
	// to sync, because the agent starts with its stored nodes if the API server is down.
	Connect func(kubeconfig string) (API, error)

	mu        sync.Mutex
	connected *API
	watched   bool // The program has called Watch.
	shares         //nolint:unused // kubewatch.ShareOf reaches it through an interface.
}

// An API is a program's access to Kubernetes. The agent lists and watches a resource itself only if its informer
// is nil. Options.Informer of package overlay/kube and Informers of package overlay/policy/kube name the fields that a
// transform must keep.
type API struct {
	Config *rest.Config // for the agent's own requests; default: from [Cluster].Kubeconfig

	Nodes cache.SharedInformer

	// Package policies uses these.
	Pods            cache.SharedInformer // of all nodes
	NodePods        cache.SharedInformer // of this node
	Namespaces      cache.SharedInformer
	NetworkPolicies cache.SharedInformer
}

// API returns the result of Connect, with a default Config if it has none. Features call it from their Start or later.
// It is safe for concurrent use.
func (c *Cluster) API() (api API, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case c.connected != nil:
		api = *c.connected
	case c.Connect != nil:
		connected, err := c.Connect(c.Kubeconfig)
		if err != nil {
			return API{}, fmt.Errorf("connect to Kubernetes: %w", err)
		}
		api, c.connected = connected, &connected
	}

	if api.Config == nil {
		api.Config, err = overlaykube.Config(c.Kubeconfig)
	}
	return api, err
}

func (c *Cluster) prefix() kubewatch.Prefix { return kubewatch.Prefix(c.AnnotationPrefix) }

// Feature returns the feature, which reads and sets the fields of c. If the configuration has a source already, that
// one stays, and the cluster only serves other features.
func (c *Cluster) Feature() agent.Feature {
	k := &feature{Cluster: c, kind: "kube", types: cmp.Or(strings.Join(c.AddressTypes, ","), "InternalIP")}
	if c.Disabled {
		k.kind = "file"
	}
	return agent.Feature{
		Name: "kube", Title: "Kubernetes", Flags: cli.Yielding(k.define), Configure: k.configure, Start: k.start,
		Commands: []agent.Command{c.cleanupCommand()},
	}
}

// feature is the state of the agent feature that reads the Nodes from the API server, and reports back to it.
type feature struct {
	*Cluster
	kind, types string // -source and -address-types
	flags       *flag.FlagSet

	secondary string // This is the network's name in a secondary agent, and otherwise empty.

	name   string // of the node
	node   *agent.Node
	source *overlaykube.Source

	writes status.Faults // failed writes of Events and the condition
}

func (k *feature) define(f *flag.FlagSet) {
	k.flags = f
	f.StringVar(&k.kind, "source", k.kind, "`kind` of node source: kube (the Kubernetes API) or file")
	cli.PathVar(f, &k.Kubeconfig, "kubeconfig", k.Kubeconfig, "kubeconfig `file` (default: the pod's service account)")
	f.StringVar(&k.types, "address-types", k.types,
		"comma-separated Node address `types`, preferred first: InternalIP, ExternalIP")
	f.StringVar(&k.SiteLabel, "site-label", cmp.Or(k.SiteLabel, overlaykube.SiteLabel),
		"`key` of the Node label that names its site; Nodes within a site use their private addresses")
	f.StringVar(&k.PublicAddress, "public-address", k.PublicAddress, "public `address` of this Node behind NAT, "+
		"or none if it can only make outgoing connections; needs -advertise (default: keep the annotation)")
	f.BoolVar(&k.Advertise, "advertise", k.Advertise,
		"publish the tunnel's port, VNI, MTU and backend data as Node annotations; needs RBAC patch on nodes/status")
	f.BoolVar(&k.Events, "events", k.Events,
		"record Events on this Node; needs RBAC create on events in the default namespace")
	f.BoolVar(&k.Condition, "node-condition", k.Condition,
		"maintain the Node's NetworkUnavailable condition; needs RBAC patch on nodes/status")
}

func (k *feature) configure(c *agent.Config) error {
	k.Disabled = k.kind == "file"
	k.AddressTypes = text.List(k.types)
	k.name = c.Node
	if c.Secondary {
		k.secondary = c.Network
	}
	if err := k.validate(); err != nil || k.Disabled || c.Source != nil {
		return err
	}

	c.Source = func(onError func(error)) (overlay.Source, error) { return k.newSource(c.Log, onError) }
	return nil
}

// validate checks the flags. It also rejects those that belong to the other -source, because they indicate a mistake.
func (k *feature) validate() error {
	others, known := map[string][]string{
		"file": {"kubeconfig", "address-types", "site-label", "public-address"}, "kube": {"topology"},
	}[k.kind]
	if !known {
		return cli.Invalid("-source", k.kind, "is not a source of nodes", "use file or kube")
	}
	for _, other := range others {
		needed := other == "kubeconfig" && k.watched
		if cli.Given(k.flags, other) && !needed {
			return fmt.Errorf("-%s: has no meaning with -source %s; omit one of them", other, k.kind)
		}
	}

	if err := cmp.Or(k.prefix().Validate(), k.validatePublic()); err != nil {
		return err
	}
	switch {
	case k.Disabled && k.Advertise:
		return errors.New(
			"-advertise: does not work with -source file, which the agent never writes; " +
				`set the node's "tunnel" key in that file instead`)
	case k.Disabled && (k.Events || k.Condition):
		return errors.New("-events and -node-condition: need the Kubernetes API; set -source kube, or omit them")
	case k.secondary != "" && k.Condition:
		return errors.New("Cluster.Condition: the condition NetworkUnavailable belongs to the cluster's pod network; " +
			"clear it, or clear Config.Secondary")
	case k.borrowsKeys() && k.Advertise:
		return errors.New("-advertise: the annotations with the prefix " + kubewatch.DefaultPrefix +
			" belong to the cluster's pod network; set Cluster.AnnotationPrefix in the program, or omit the flag")
	case k.Kubeconfig != "":
		return cli.Absolute("-kubeconfig", k.Kubeconfig)
	}
	return nil
}

// borrowsKeys reports whether the annotations are those of another network, of which only the addresses apply.
func (k *feature) borrowsKeys() bool { return k.secondary != "" && k.prefix().IsDefault() }

func (k *feature) validatePublic() error {
	invalid := func(s string) bool {
		a, err := netip.ParseAddr(s)
		return err != nil || !a.IsGlobalUnicast() || a.Is4In6() || a.Zone() != ""
	}

	switch public := k.PublicAddress; {
	case public == "":
	case public != overlaykube.NoPublicAddress && slices.ContainsFunc(strings.Split(public, ","), invalid):
		return cli.Invalid("-public-address", public, "is not a unicast address",
			"write it like 203.0.113.1 or 203.0.113.1,2001:db8::1, or use none")
	case !k.Advertise:
		return errors.New("-public-address: must be published to the other nodes; set -advertise as well, " +
			"or set the annotation " + k.prefix().Key(overlaykube.PublicAddressAnnotation) + " of the Node instead")
	}
	return nil
}

// newSource returns the topology source that watches the Nodes. Its failed writes of Events and the condition become
// advisories in the agent's status.
func (k *feature) newSource(log *slog.Logger, onError func(error)) (overlay.Source, error) {
	api, err := k.API()
	if err != nil {
		return nil, err
	}

	onWrite := func(subject string) func(error) {
		return func(err error) {
			failures := text.Lines(codes.KubeWriteFailed, subject, text.Causes(err)...)
			if k.writes.Set(subject, status.WithLevel(reconcile.Advisory, failures...)) {
				k.node.Refresh()
			}
		}
	}

	k.source, err = overlaykube.New(api.Config, overlaykube.Options{
		Informer: api.Nodes, SiteLabel: k.SiteLabel, AnnotationPrefix: k.AnnotationPrefix, SkipTunnel: k.borrowsKeys(),
		Log: log, OnError: onError, OnGood: func() { onError(nil) }, AddressTypes: k.AddressTypes,
		OnAdvertiseError: k.onAdvertiseError,
		OnEventError:     onWrite("events"),
		OnConditionError: onWrite("condition"),
	})
	if err != nil {
		return nil, err
	}
	return k.shareNodes(k.source), nil
}

// start returns the hooks that write to the API server, for -advertise, -events and -node-condition.
func (k *feature) start(n *agent.Node) (h agent.Hooks, _ error) {
	k.node = n
	if k.source == nil && (k.Advertise || k.Events || k.Condition) {
		return h, errors.New("-advertise, -events and -node-condition: need Kubernetes Nodes, " +
			"but this agent uses a custom node source; omit them")
	}

	if k.Advertise {
		h.Advertise = func(ad agent.Advertisement) {
			k.source.Advertise(overlaykube.Advertisement{
				Node: k.name, Tunnel: ad.Tunnel, Data: ad.Data, Addresses: ad.Addresses, Public: k.PublicAddress,
			})
		}
	}
	if k.Events || k.Condition {
		h.OnStatus = k.report
		h.Findings = k.writes.All
	}
	return h, nil
}

func (k *feature) onAdvertiseError(err error) {
	if err != nil {
		err = reconcile.Finding{Code: codes.AdvertiseFailed, Subject: k.name, Message: err.Error()}
	}
	k.node.Warn("advertise", err)
}

// These are the Event reasons. The Node condition uses the first two. Those of a secondary agent begin with
// SecondaryNetwork instead.
const (
	reasonReady    = "PodNetworkReady"       // Normal: Pods can be attached, for the first time since the boot or again.
	reasonNotReady = "PodNetworkNotReady"    // Warning: Pods cannot be attached; the message has the reason.
	reasonProblem  = "PodNetworkNodeProblem" // Warning: This Node or its Pod CIDR is invalid, or has lost a conflict.
	reasonWarning  = "PodNetworkHostWarning" // Warning: This host may lose packets, and the agent cannot repair that.
)

// conditionReason prepends a custom annotation prefix to reason, so that cleanup removes only this network's condition.
func conditionReason(p kubewatch.Prefix, reason string) string {
	if p.IsDefault() {
		return reason
	}
	return string(p) + "/" + reason
}

// report turns a status into Events and the condition. A restart does not repeat Events.
func (k *feature) report(now agent.Status, before *agent.Status) {
	events := k.eventsOf(now)
	if k.Condition {
		k.source.SetCondition(overlaykube.Condition{
			Node: k.name, Unavailable: !now.Ready, Reason: conditionReason(k.prefix(), events[0].Reason),
			Message: events[0].Message,
		})
	}

	var recorded []overlaykube.Event
	if before != nil {
		recorded = k.eventsOf(*before)
	}
	for _, e := range events {
		if k.Events && !slices.Contains(recorded, e) {
			k.source.Record(e)
		}
	}
}

// eventsOf returns the Events for a status: readiness first, then one per problem and finding. It omits problems of
// other nodes and of the API server, which every agent in the cluster would record.
func (k *feature) eventsOf(s agent.Status) (events []overlaykube.Event) {
	add := func(reason, message string) {
		e := overlaykube.Event{Node: k.name, Warning: reason != reasonReady, Reason: reason, Message: message}
		if k.secondary != "" {
			e.Reason = strings.Replace(reason, "PodNetwork", "SecondaryNetwork", 1)
			e.Message = k.secondary + ": " + message
		}
		events = append(events, e)
	}

	if s.Ready {
		add(reasonReady, "pods can be attached")
	} else {
		add(reasonNotReady, s.Reason)
	}

	for _, p := range s.Problems {
		if p.Node == k.name && !s.Stale {
			add(reasonProblem, p.Message)
		}
	}
	for _, f := range s.Findings {
		if f.Code != codes.KubeWriteFailed { // an outage would add an Event for each failed write
			add(reasonWarning, f.Error())
		}
	}
	return events
}

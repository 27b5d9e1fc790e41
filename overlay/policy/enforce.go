package policy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/reconcile"
)

// Config configures an [Enforcer]. Node is required, and Bridge if a bridge joins the pods.
type Config struct {
	Node    string // the name of this node in [Pod].Node
	Network string // part of the name of the table, after "cnikit_policy_"; default "cnikit"
	NetNS   string // path of the network namespace of the rules; default: the namespace of the process

	// Bridge names the bridge that joins the pods; leave it empty only if the node routes between them.
	// While any pod is isolated, the enforcer keeps the bridge's options nf_call_iptables and nf_call_ip6tables on,
	// which need the module br_netfilter. It drops the broadcast, multicast and link-local packets between an isolated
	// pod and other pods, except for ARP and neighbor discovery.
	Bridge string

	// OwnNode applies the policies for egress also to connections from a pod to this node, such as to the kubelet.
	// Connections that the node opens always pass.
	OwnNode bool

	// ClusterPolicies says that the source also delivers cluster policies and nodes, see [Sink].
	ClusterPolicies bool

	// PodCIDRs says that the program also delivers the Pod CIDRs of all nodes, see [Sink]. Without them, a cluster policy
	// cannot deny a pod before the source has delivered its address.
	PodCIDRs bool

	// Audit selects the pods whose denied packets pass, after they are counted and logged; nil: none.
	Audit *Audit

	// LogGroup is a group of nflog that other programs do not use. With it, [Enforcer.Watch] writes denied packets to Log,
	// at a limited rate. 0: no such log.
	LogGroup uint16

	Log *slog.Logger // nil discards
}

func (c Config) validate() error {
	switch reason := names.Interface(c.Bridge); {
	case c.Node == "":
		return errors.New("node: is empty; use the name that the pods have for this node")
	case len(c.Network) > 200:
		return fmt.Errorf("network=%s: too long for the name of a table; use up to 200 bytes", c.Network)
	case c.Bridge != "" && reason != "":
		return fmt.Errorf("bridge=%q: %s; use the name of an interface", c.Bridge, reason)
	}
	return nil
}

func (c Config) table() string { return "cnikit_policy_" + cmp.Or(c.Network, "cnikit") }

// An Enforcer keeps the rules in the kernel equal to the result of [Compile]. Its methods are safe for concurrent use.
type Enforcer struct {
	config Config
	kernel *kernel
	table  opaque.Table[string, layout] // has one key, because an update is one transaction

	mu      sync.Mutex
	index   *index
	missing []string // the kinds of objects before their first Replace
	want    layout
	have    layout        // last read or written
	failure error         // of the last write, or of a later read that failed
	changed chan struct{} // closed with the next change of these fields

	unlike map[netip.Addr][]nft.Range // for Alike, since the last change of a policy

	problems        []error
	unlogged        error         // why denied packets are not in the log
	problemsChanged chan struct{} // has a value after a change of problems
}

// New checks the configuration and returns an enforcer. It does no I/O.
func New(c Config) (*Enforcer, error) {
	if err := c.validate(); err != nil {
		return nil, fmt.Errorf("configure policies: %w", err)
	}
	c.Log, c.Audit = cmp.Or(c.Log, slog.New(slog.DiscardHandler)), c.Audit.clone()
	e := &Enforcer{
		config: c, index: newIndex(c.Node), missing: []string{"pods", "namespaces", "policies"}, changed: make(chan struct{}),
	}
	if c.ClusterPolicies {
		e.missing = append(e.missing, "cluster policies", "nodes")
	}
	if c.PodCIDRs {
		e.missing = append(e.missing, "Pod CIDRs")
	}
	e.problemsChanged, e.unlike = make(chan struct{}, 1), map[netip.Addr][]nft.Range{}
	e.kernel = newKernel(c)
	e.kernel.desired, e.kernel.report = e.Rules, e.record
	e.table = reconcile.NewTable("policy rules", e.kernel, reconcile.TableOptions[string, layout]{
		Equal: layout.equal, Format: func(table string, l layout) string {
			elements := 0
			for _, s := range l.Sets {
				elements += len(s.Keys)
			}
			return fmt.Sprintf("%s with %d chains, %d sets, %d elements", table, len(l.Chains), len(l.Sets), elements)
		},
	})
	return e, nil
}

// Targets returns the targets for the engine.
func (e *Enforcer) Targets() []reconcile.Target { return []reconcile.Target{e.table} }

// Watch calls trigger, usually [reconcile.Engine.Trigger], when another program changes the tables or the bridge's
// options. With [Config].LogGroup it also writes the log of denied packets. It returns nil when ctx ends.
func (e *Enforcer) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	defer e.startLog(ctx)()
	return e.kernel.watch(ctx, func() { trigger(e.table) })
}

// Rules returns the desired rules, or nil until the source has delivered all kinds of objects.
func (e *Enforcer) Rules() *Rules {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.want.rules
}

// A Sink receives the objects of a cluster from a source.
type Sink struct {
	Pods       Objects[Pod]
	Namespaces Objects[Namespace]
	Policies   Objects[Policy]

	// These are nil without [Config].ClusterPolicies. Deliver the nodes and pods that a cluster policy selects as peers
	// before this policy, because a rule cannot deny an unknown peer outside of the Pod CIDRs.
	ClusterPolicies Objects[ClusterPolicy]
	Nodes           Objects[Node]

	// PodCIDRs is nil without [Config].PodCIDRs. The program that assigns or routes them delivers them, not the source
	// of the other objects. A peer that selects all pods then needs only the pods with addresses outside these ranges,
	// unless its rule has a named port for egress.
	PodCIDRs Objects[PodCIDR]
}

// Objects receives one kind of objects. Its methods are safe for concurrent use and do no I/O.
// They keep the slices and pointers in an object, so do not change these afterwards.
type Objects[T any] interface {
	// Replace sets all objects of the kind. A source calls it first, and only with a complete list.
	Replace(all []T)
	// Set adds or changes objects. One call with many objects is cheaper than many calls.
	Set(objects ...T)
	// Delete removes the objects with the same namespaces and names, if they exist.
	Delete(objects ...T)
}

// Sink returns the sink for the source. The enforcer does not change the kernel before each kind has had a Replace.
func (e *Enforcer) Sink() Sink {
	x := e.index
	sink := Sink{
		Pods:       objects[Pod]{e, "pods", x.replacePods, x.setPod, x.deletePod},
		Namespaces: objects[Namespace]{e, "namespaces", x.replaceNamespaces, x.setNamespace, x.deleteNamespace},
		Policies:   objects[Policy]{e, "policies", x.replacePolicies, x.setPolicy, x.deletePolicy},
	}
	if e.config.ClusterPolicies {
		sink.ClusterPolicies = objects[ClusterPolicy]{
			e, "cluster policies", x.replaceClusterPolicies, x.setClusterPolicy, x.deleteClusterPolicy,
		}
		sink.Nodes = objects[Node]{e, "nodes", x.replaceNodes, x.setNode, x.deleteNode}
	}
	if e.config.PodCIDRs {
		sink.PodCIDRs = objects[PodCIDR]{e, "Pod CIDRs", x.replacePodCIDRs, x.setPodCIDR, x.deletePodCIDR}
	}
	return sink
}

type objects[T any] struct {
	e           *Enforcer
	kind        string
	replace     func([]T)
	set, delete func(T)
}

func (o objects[T]) Set(objects ...T)    { o.each(objects, o.set) }
func (o objects[T]) Delete(objects ...T) { o.each(objects, o.delete) }

func (o objects[T]) each(objects []T, do func(T)) {
	o.e.change(func() {
		o.e.outdateAlike(o.kind)
		for _, object := range objects {
			do(object)
		}
	})
}

func (o objects[T]) Replace(all []T) {
	o.e.change(func() {
		o.e.outdateAlike(o.kind)
		o.replace(all)
		o.e.missing = slices.DeleteFunc(o.e.missing, func(kind string) bool { return kind == o.kind })
	})
}

// change runs a change of the fields, passes new rules to the engine, and wakes Wait.
func (e *Enforcer) change(do func()) {
	e.mu.Lock()
	defer e.mu.Unlock()
	do()
	close(e.changed)
	e.changed = make(chan struct{})
	defer e.noteProblems()
	touched := e.index.touched
	e.index.touched = map[netip.Addr]bool{}
	if len(e.missing) > 0 {
		return
	}
	rules := e.index.compile()
	if rules == e.want.rules {
		return
	}
	first := e.want.rules == nil // the pods of the first rules run already
	e.want = e.want.next(rules, e.config)
	if !first {
		e.want.noteChanges(touched, e.have.epoch)
	}
	e.table.Replace(map[string]layout{e.config.table(): e.want})
}

// record stores the outcome of a read or write for Wait.
func (e *Enforcer) record(have layout, err error) {
	e.change(func() {
		e.have = have
		if err != nil || have.rules != nil {
			e.failure = err
		}
		e.adapt(have.lacks)
	})
}

// An Attachment is an interface of a pod on this node, as a plugin reports it.
type Attachment struct {
	ID                   string // unique on the node, such as container ID and interface name
	Namespace, Name, UID string // of the pod; empty for a container that is not a pod
	Addresses            []netip.Addr
}

// Attach assigns addresses to a pod before the source reports them, and overrides other pods that still list them.
// Until the source has delivered the pod, each policy of its namespace isolates it without allow rules, and the rules
// of cluster policies that depend on its labels fail closed. After a restart, attach the running pods before you start
// the source. Later, call it before the first packet of the pod: if the pod is isolated for ingress, the enforcer
// forgets the connections that were opened from an address that had another owner, or none.
func (e *Enforcer) Attach(a Attachment) { e.change(func() { e.index.attach(a) }) }

// Detach undoes Attach. An unknown ID has no effect.
func (e *Enforcer) Detach(id string) { e.change(func() { e.index.detach(id) }) }

// Wait returns nil when the kernel has the rules for a pod after [Enforcer.Attach]. If ctx ends first, the error
// has the reason.
func (e *Enforcer) Wait(ctx context.Context, a Attachment) error {
	var revision uint64 // the first with the pod; later changes must not prolong the wait
	for {
		e.mu.Lock()
		changed, err := e.changed, e.undelivered(a)
		if err == nil {
			revision = cmp.Or(revision, e.want.revision)
			err = e.unwritten(a, revision)
		}
		e.mu.Unlock()
		if err == nil {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("wait for the policies of pod %s/%s: %w: %w", a.Namespace, a.Name, context.Cause(ctx), err)
		}
	}
}

func (e *Enforcer) undelivered(a Attachment) error {
	if len(e.missing) > 0 {
		return fmt.Errorf("the source has not listed the %s yet", e.missing[0])
	}
	if len(e.index.policies[a.Namespace]) > 0 && e.index.podOf(&a) == nil {
		return errors.New("the source has not delivered the pod yet")
	}
	if kind := e.index.awaited(&a); kind != "" {
		return fmt.Errorf("the source has not delivered the %s yet", kind)
	}
	return nil
}

func (e *Enforcer) unwritten(a Attachment, revision uint64) error {
	written := e.have.revision >= revision ||
		e.have.epoch == e.want.epoch && !e.have.portsDrifted && e.have.Equal(e.want.Table)
	if !written || e.have.bypassed && slices.ContainsFunc(normalize(a.Addresses), e.want.rules.isolates) {
		return cmp.Or(e.failure, errors.New("the engine has not written the rules yet"))
	}
	return nil
}

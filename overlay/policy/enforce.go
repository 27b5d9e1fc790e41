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

// Config configures an [Enforcer]. Node is required, and so is Bridge if the pods are attached to a bridge.
type Config struct {
	Node    string // the name of this node in [Pod].Node
	Network string // the table is named "cnikit_policy_" plus this; default "cnikit"
	NetNS   string // path of the network namespace of the rules; default: the namespace of the process

	// Bridge names the bridge that connects the pods; leave it empty only if the node routes between them.
	// While any pod is isolated, the enforcer keeps the bridge's nf_call_iptables and nf_call_ip6tables options on,
	// which need the br_netfilter module. It drops broadcast, multicast and link-local packets between an isolated
	// pod and other pods, except for ARP and neighbor discovery.
	Bridge string

	// SkipOwnNode lets a pod reach this node, such as its kubelet, whatever its egress policies say. Connections that
	// the node opens always pass.
	SkipOwnNode bool

	// ClusterPolicies says that the source also delivers cluster policies and nodes, see [Sink].
	ClusterPolicies bool

	// PodCIDRs says that the program also delivers the Pod CIDRs of all nodes, see [Sink]. Without them, a cluster policy
	// cannot deny a pod before the source has delivered its address.
	PodCIDRs bool

	// Audit selects the pods whose denied packets pass, after they are counted and logged; nil: none.
	Audit *Audit

	// LogGroup is an nflog group that no other program uses. If it is not 0, [Enforcer.Watch] writes denied packets to
	// Log. The kernel limits that to one line per 10 seconds for the same addresses, protocol and port, one per second
	// for each client (burst 10), and 20 per second for each IP family (burst 200). The counters stay exact.
	LogGroup uint16

	Log *slog.Logger // nil discards
}

func (c Config) validate() error {
	switch reason := names.Interface(c.Bridge); {
	case c.Node == "":
		return errors.New("node: is empty; use this node's name, as in its pods' spec.nodeName")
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
	missing []string // the kinds of objects that have had no Replace yet
	want    layout
	have    layout        // last read or written
	failure error         // from the last write, or from a later read that failed
	changed chan struct{} // closed and replaced whenever these fields change

	unsafeToSNAT map[netip.Addr][]nft.Range // the cache of Alike, by node IP; cleared when a policy changes

	podLookup func(context.Context, netip.Addr) string // may be nil
	catchUp   func(context.Context)                    // may be nil

	problems        []error
	unlogged        error         // why denied packets are not in the log
	problemsChanged chan struct{} // signaled when problems changes
}

// New checks the configuration and returns an enforcer. It does no I/O.
func New(c Config) (*Enforcer, error) {
	if err := c.validate(); err != nil {
		return nil, fmt.Errorf("configure policies: %w", err)
	}

	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	c.Audit = c.Audit.clone()

	e := &Enforcer{
		config: c, index: newIndex(c.Node), missing: []string{"pods", "namespaces", "policies"}, changed: make(chan struct{}),
	}
	if c.ClusterPolicies {
		e.missing = append(e.missing, "cluster policies", "nodes")
	}
	if c.PodCIDRs {
		e.missing = append(e.missing, "Pod CIDRs")
	}
	e.problemsChanged = make(chan struct{}, 1)
	e.unsafeToSNAT = map[netip.Addr][]nft.Range{}

	e.kernel = newKernel(c)
	e.kernel.desired = e.Rules
	e.kernel.report = e.record
	e.kernel.afterRead = e.runCatchUp
	e.kernel.foundIPVS = e.adaptToIPVS
	e.table = reconcile.NewTable("policy rules", e.kernel, reconcile.TableOptions[string, layout]{
		Equal: layout.equal, Expected: layout.onlyLinksChanged,
		Format: func(table string, l layout) string {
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
// options. It also deletes the conntrack entries of revoked UDP flows, which would block the opposite direction, and
// corrects those that have taken the server of a denied TCP connection for its client. With [Config].LogGroup it logs
// denied packets. It returns nil when ctx ends.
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

	// PodCIDRs is nil without [Config].PodCIDRs. They come from the program that assigns or routes them, not from the
	// source of the other objects. A peer that selects all pods then needs only the Pods with IPs outside these ranges,
	// unless its rule has a named egress port.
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

// objects implements [Objects] for one kind, by calling the index's methods within [Enforcer.change].
type objects[T any] struct {
	enforcer    *Enforcer
	kind        string
	replace     func([]T)
	set, delete func(T)
}

func (o objects[T]) Set(objects ...T)    { o.each(objects, o.set) }
func (o objects[T]) Delete(objects ...T) { o.each(objects, o.delete) }

func (o objects[T]) each(objects []T, do func(T)) {
	o.enforcer.change(func() {
		o.enforcer.invalidateAlike(o.kind)
		for _, object := range objects {
			do(object)
		}
	})
}

func (o objects[T]) Replace(all []T) {
	o.enforcer.change(func() {
		o.enforcer.invalidateAlike(o.kind)
		o.replace(all)
		o.enforcer.missing = slices.DeleteFunc(o.enforcer.missing, func(kind string) bool { return kind == o.kind })
	})
}

// change calls do with e.mu held. It then wakes Wait, recompiles, and passes any new rules to the engine.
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

	first := e.want.rules == nil // the pods in the first rules are already running, so they do not count as changed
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
		if err != nil || have.rules != nil { // only a successful write clears a failure
			e.failure = err
		}
		e.adaptToKernel(have.lacks)
	})
}

// An Attachment is a pod's network interface on this node, as a CNI plugin reports it.
type Attachment struct {
	ID                   string // unique on the node, such as container ID and interface name
	Namespace, Name, UID string // of the pod; empty for a container that is not a pod
	Addresses            []netip.Addr
}

// Attach assigns IPs to a pod before the source reports them, and overrides other pods that still list them.
// Until the source has delivered the pod, every policy in its namespace isolates it without allow rules, and cluster
// policy rules that depend on its labels fail closed.
//
// After a restart, attach the running pods before you start the source. From then on, call Attach before the pod sends
// its first packet: if the pod is isolated for ingress and did not own an IP before, the enforcer deletes the conntrack
// entries of the connections that were opened from that IP.
func (e *Enforcer) Attach(a Attachment) { e.change(func() { e.index.attach(a) }) }

// Detach undoes Attach. An unknown ID has no effect.
func (e *Enforcer) Detach(id string) { e.change(func() { e.index.detach(id) }) }

// SetCatchUp sets a function that calls Attach and Detach for the pods that have come and gone unnoticed. The enforcer
// calls it after it has read its rules, and before it repairs them. You need it if plugins may start pods without
// you: they remove a reused IP from the rules, and a repair would give the new pod the previous owner's access.
func (e *Enforcer) SetCatchUp(catchUp func(context.Context)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.catchUp = catchUp
}

// runCatchUp does nothing before the first rules, because there is no repair without them.
func (e *Enforcer) runCatchUp(ctx context.Context) {
	e.mu.Lock()
	catchUp, rules := e.catchUp, e.want.rules
	e.mu.Unlock()

	if catchUp != nil && rules != nil {
		catchUp(ctx)
	}
}

// Wait returns nil when the kernel has the rules for a pod after [Enforcer.Attach]. If ctx ends first, the error
// has the reason.
func (e *Enforcer) Wait(ctx context.Context, a Attachment) error {
	var revision uint64 // the first revision that includes the pod; later changes must not prolong the wait
	for {
		e.mu.Lock()
		changed, err := e.changed, e.checkDelivered(a)
		if err == nil {
			revision = cmp.Or(revision, e.want.revision)
			err = e.checkWritten(a, revision)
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

// checkDelivered returns an error if the source has yet to deliver an object that the pod's rules depend on.
func (e *Enforcer) checkDelivered(a Attachment) error {
	if len(e.missing) > 0 {
		return fmt.Errorf("the %s have not been listed yet", e.missing[0])
	}
	if len(e.index.policies[a.Namespace]) > 0 && e.index.podOf(&a) == nil {
		return errors.New("the agent has not received the pod yet")
	}
	if kind := e.index.awaitedKind(&a); kind != "" {
		return fmt.Errorf("the agent has not received the %s yet", kind)
	}
	return nil
}

// checkWritten returns an error unless the kernel enforces at least the given revision of the rules for the pod.
func (e *Enforcer) checkWritten(a Attachment, revision uint64) error {
	written := e.have.revision >= revision
	if !written { // a table that was only read has no revision, so compare its content
		written = e.have.epoch == e.want.epoch && !e.have.portsDrifted && e.have.Equal(e.want.Table)
	}

	bypassed := written && e.have.bypassed && slices.ContainsFunc(normalize(a.Addresses), e.want.rules.isolates)
	if !written || bypassed {
		return cmp.Or(e.failure, errors.New("the agent has not written the rules yet"))
	}
	return nil
}

package policies

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/guard"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
	"github.com/cnikit/cnikit/reconcile"
)

// These intervals pace the gate's syncs.
const (
	gateRetry  = time.Second // periodic, after an error or while the enforcer waits for its first lists
	gateResync = time.Minute // periodic, while healthy

	gateCoalesce = 50 * time.Millisecond // the delay after a pod change, because a pod start is a burst of events
)

// A gate maintains what policies need before a pod's first packet: the gate file, which tells the plugins which pods
// must wait; the attachments of enforcer and publisher; and the anti-spoofing tables, which limit each link to its
// pod's IPs. It finds the pods by their links and records, because plugins don't wait for a slow agent.
type gate struct {
	node      *agent.Node
	config    agent.Config
	socket    string // the agent's socket for plugins; the gate file is next to it
	enforcer  *policy.Enforcer
	publisher *policykube.Publisher // may be nil
	guard     guard.Guard
	trusted   []string // namespaces whose pods may use any address
	tiered    bool     // the source delivers cluster policies

	stale       chan struct{} // asks for a full sync
	podsChanged chan struct{} // asks for a sync that trusts the anti-spoofing tables
	reported    chan struct{} // the agent has a new status, so the isolation of pods may have changed

	wasIdle        atomic.Bool
	tiersRequested bool        // the operator has passed -network-policy-cluster
	awaitsTiers    atomic.Bool // the gate file does not cover cluster policies, and they are not listed yet
	unreadTiers    atomic.Bool // the cluster has their CRD, but the agent may not read them

	mu       sync.Mutex
	loaded   bool
	policies namesByNamespace                // nil until they are listed
	subjects map[string]policy.ClusterPolicy // by name, see dropMutableLabels; nil until they are listed
	pods     localPods
	attached map[string]policy.Attachment // by ID

	// namespaces has all namespaces of the cluster. It is nil until they are listed.
	namespaces nameSet
	// open has the namespaces that are known to have no policy. While it is nil, all that are not gated count as open.
	open nameSet
	// missesPolicies is true while a watch of policies is failing.
	missesPolicies bool
	scheduled      *scheduledPods

	restricted  map[string]guard.Link // last written to the anti-spoofing tables
	restrictErr error                 // of that write

	spoofing atomic.Pointer[reconcile.Findings] // the pods that those tables have caught spoofing

	closed atomic.Pointer[remote.Gate] // from the file until the policies are listed; only writers hold mu
}

func newGate(n *agent.Node, enforcer *policy.Enforcer, publisher *policykube.Publisher, o Options) *gate {
	c := n.Config()
	podsChanged := make(chan struct{}, 1)
	return &gate{
		node: n, config: c, socket: conflist.Socket(c.DataDir, c.Network),
		enforcer: enforcer, publisher: publisher,
		guard: guard.Guard{Network: c.Network, Audit: o.Audit.All}, trusted: o.Routers,
		attached: map[string]policy.Attachment{},
		tiered:   enforcer.Sink().ClusterPolicies != nil,
		pods:     localPods{config: c, records: records{dir: conflist.RecordsDir(c.DataDir, c.Network)}},
		scheduled: &scheduledPods{
			node: c.Node, next: enforcer.Sink().Pods, changed: podsChanged, names: namesByNamespace{},
		},
		stale: make(chan struct{}, 1), podsChanged: podsChanged, reported: make(chan struct{}, 1),
	}
}

func (g *gate) trigger() { wait.Notify(g.stale) }

// gatedNamespaces returns the namespaces that the received policies may select. Closed is nil while they are unknown.
func (g *gate) gatedNamespaces() remote.Gate { return *cmp.Or(g.closed.Load(), new(remote.Gate)) }

// setGatedNamespaces stores the gated namespaces and reports whether they changed.
func (g *gate) setGatedNamespaces(now remote.Gate) bool {
	old := g.closed.Swap(&remote.Gate{
		Closed: append([]string{}, now.Closed...), Open: now.Open, Trusted: g.trusted, Audit: g.guard.Audit,
	})
	return old == nil || !slices.Equal(old.Closed, now.Closed) || !slices.Equal(old.Open, now.Open)
}

func (g *gate) known() bool       { return g.gatedNamespaces().Closed != nil }
func (g *gate) hasPolicies() bool { return len(g.gatedNamespaces().Closed) > 0 }

// idle reports whether the cluster is known to have no policies.
func (g *gate) idle() bool { return g.known() && !g.lacksTiers() && !g.hasPolicies() }

// start attaches the running pods.
func (g *gate) start(ctx context.Context) {
	g.sync(ctx, true) // a full sync
}

// load reads the previous agent's state, once.
func (g *gate) load() {
	if g.loaded {
		return
	}
	g.loaded = true

	_, err := os.Lstat(tieredPath(g.config))
	g.awaitsTiers.Store(g.tiered && err != nil)
	if last, err := remote.ReadGate(g.socket); err == nil {
		g.setGatedNamespaces(last)
		g.open = listedAsOpen(last)
	}
	g.pods.load()
}

// run keeps the gate in sync until ctx ends. It watches links because they also reveal pods that start without the
// agent's answer, and every pod that goes away.
func (g *gate) run(ctx context.Context) error {
	watchLinks := func(ctx context.Context) error {
		return nl.Watch(ctx, nil, []nl.EventKind{nl.LinkEvent, nl.AddrEvent}, func(events []nl.Event) {
			if !nl.OnlyPortStates(events) {
				wait.Notify(g.podsChanged)
			}
		})
	}
	watchTables := func(ctx context.Context) error { return g.guard.Watch(ctx, g.trigger) }
	return wait.Together(ctx, watchLinks, watchTables, g.watchSpoofing, g.syncOnDemand)
}

// syncOnDemand syncs after each event, and periodically. It returns nil when ctx ends.
func (g *gate) syncOnDemand(ctx context.Context) error {
	next := time.NewTimer(gateRetry)
	defer next.Stop()

	healthy := false
	for {
		full := !healthy
		select {
		case <-ctx.Done():
			return nil
		case <-g.reported:
			if g.updateStandings() {
				wait.Notify(g.podsChanged)
			}
			continue
		case <-g.podsChanged:
			wait.Sleep(ctx, gateCoalesce)
			select { // this sync also covers the changes during the pause
			case <-g.podsChanged:
			default:
			}
		case <-g.stale:
			full = true
		case <-next.C:
			full = true
		}

		healthy = g.sync(ctx, full)
		if !healthy {
			next.Reset(gateRetry)
		} else if full {
			next.Reset(gateResync)
		}
	}
}

// sync brings the gate file, the enforcer and the anti-spoofing tables in line with the policies and the local pods.
// Unless full is true, it skips the tables if no pod has changed. It returns false if it must be retried soon.
func (g *gate) sync(ctx context.Context, full bool) (healthy bool) {
	g.mu.Lock()
	g.load()
	if full {
		clear(g.pods.running)
	}
	fileErr := g.writeFile()
	podsErr := g.attach(ctx)
	g.pods.updateStandings(g.enforcer)
	shutErr := g.failClosed(ctx)
	guardErr := g.restrict(ctx, full)
	saveErr := g.pods.save()
	g.mu.Unlock()

	stateErr := errors.Join(fileErr, podsErr, shutErr, saveErr)
	g.node.Warn("gate", withCode(codes.PolicyGateError, stateErr))
	g.node.Warn("guard", g.tableFindings(guardErr))

	idle := g.idle()
	if g.wasIdle.Swap(idle) != idle { // the conflist and the findings depend on it
		g.node.Refresh()
	}

	err := errors.Join(stateErr, guardErr)
	return g.enforcer.Rules() != nil && (err == nil || errors.Is(err, errors.ErrUnsupported))
}

// catchUp is the part of sync that the enforcer needs before a repair. A plugin writes a pod's record before it
// changes the rules, so we find every pod whose changes the enforcer has read.
func (g *gate) catchUp(ctx context.Context) {
	g.mu.Lock()
	defer g.mu.Unlock()
	_ = g.attach(ctx) // sync reports the error
}

// admit is the part of sync that a recorded pod needs before its first packet. It looks at no other pod.
func (g *gate) admit(record server.Attachment) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.load()
	pod, err := g.pods.add(record)
	if pod == nil {
		return err
	}
	wait.Notify(g.podsChanged)

	// The pod waits for both its anti-spoofing rules and its policy rules, and neither depends on the other.
	restricted := wait.Start(func() error { return g.restrictLink(record.Link) })
	defer restricted() //nolint:errcheck // after a panic, it must not outlast the lock

	if g.attaches(pod) {
		g.attachPod(pod.Attachment)
	}
	g.node.Flush()
	return restricted()
}

func sameLink(a, b guard.Link) bool {
	return a.Name == b.Name && a.Bridged == b.Bridged && slices.Equal(a.Addresses, b.Addresses)
}

// restrictLink writes the anti-spoofing rules for one pod link, if it needs any.
func (g *gate) restrictLink(name string) error {
	pod := g.pods.byLink[name]
	if pod == nil || g.mayRoute(pod) {
		return nil
	}

	link := pod.link(name)
	err := g.guard.Restrict(link)
	if err == nil && g.restricted != nil {
		g.restricted[name] = link
	}
	if errors.Is(err, errors.ErrUnsupported) { // sync warns of it, and the pod may start
		return nil
	}
	return err
}

// release removes a pod's IPs from the rules. It fails if the pod's namespace has gained a policy in the meantime.
func (g *gate) release(pod policy.Attachment) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	if !g.isOpen(pod.Namespace) {
		return cni.Errorf(cni.CodeTryAgain,
			"a policy was just added for the namespace %s, so the pod must wait for its rules", pod.Namespace)
	}
	return g.guard.Release(pod.Addresses...)
}

// attaches reports whether the enforcer is told of a pod. A runtime may omit the namespace. Then only the API server
// knows which pod owns the IP.
func (g *gate) attaches(pod *localPod) bool {
	recorded := pod.ID != ""
	return pod.Namespace != "" || (recorded && g.config.Serve.Notices)
}

// attach tells the enforcer and the publisher which local pods have come, gone or changed.
func (g *gate) attach(ctx context.Context) error {
	err := g.pods.refresh(ctx)
	current := make(map[string]bool, len(g.attached))
	var changed []*localPod
	for _, pod := range g.pods.byLink {
		if !g.attaches(pod) {
			continue
		}
		current[pod.ID] = true
		if !reflect.DeepEqual(pod.Attachment, g.attached[pod.ID]) {
			changed = append(changed, pod)
		}
	}

	for id := range g.attached {
		if !current[id] {
			g.detachPod(id)
		}
	}

	// If two sandboxes have the same pod or IP, the last one attached wins. The kernel numbers new links upward.
	slices.SortFunc(changed, func(a, b *localPod) int { return cmp.Compare(a.Index, b.Index) })
	for _, pod := range changed {
		g.attachPod(pod.Attachment)
	}
	return err
}

// attachPod may publish a pod's IPs before its own rules are written. That is safe: the pod already holds their
// leases, and if it needs rules, it cannot send or receive until it has them.
func (g *gate) attachPod(a policy.Attachment) {
	g.attached[a.ID] = a
	g.enforcer.Attach(a)
	if g.publisher != nil {
		g.publisher.Attach(a)
	}
}

func (g *gate) detachPod(id string) {
	delete(g.attached, id)
	g.enforcer.Detach(id)
	if g.publisher != nil {
		g.publisher.Detach(id)
	}
}

// updateStandings stores which pods are isolated, and reports whether that has changed.
func (g *gate) updateStandings() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.pods.updateStandings(g.enforcer)
}

// failClosed denies all traffic of the isolated pods if their rules are lost while the API server is down.
func (g *gate) failClosed(ctx context.Context) error {
	if g.enforcer.Rules() != nil {
		return nil
	}

	last := map[netip.Addr]policy.Standing{}
	for _, pod := range g.pods.byLink {
		// Without a stored standing, assume that a pod in a gated namespace is isolated in both directions.
		gated := g.gatedNamespaces().Closes(pod.Namespace)
		standing := policy.Standing{Ingress: gated, Egress: gated}
		if pod.Standing != nil {
			standing = *pod.Standing
		}
		for _, a := range pod.Addresses {
			last[a] = standing
		}
	}

	done, err := g.enforcer.Shut(ctx, last)
	if done {
		g.config.Log.Warn("the NetworkPolicy rules were lost, so isolated pods are blocked until the API server answers")
	}
	return err
}

// restrict writes the anti-spoofing tables. Unless full is true, it skips them if no pod has changed.
func (g *gate) restrict(ctx context.Context, full bool) error {
	if !full && maps.EqualFunc(g.restricted, g.linksToRestrict(), sameLink) {
		return g.restrictErr
	}

	g.restrictErr = g.writeTables(ctx)
	return g.restrictErr
}

// writeTables updates the anti-spoofing tables for the local pods.
func (g *gate) writeTables(ctx context.Context) error {
	err := g.guard.Keep(func() []guard.Link {
		_ = g.pods.refresh(ctx) // a plugin may have restricted its link since attach, which reports the error
		g.restricted = g.linksToRestrict()
		return slices.Collect(maps.Values(g.restricted))
	})
	if err != nil {
		return fmt.Errorf("pods may send from any address, and so bypass NetworkPolicies: %w", err)
	}
	return nil
}

// linksToRestrict returns the links by name.
func (g *gate) linksToRestrict() map[string]guard.Link {
	links := make(map[string]guard.Link, len(g.pods.byLink))
	for name, pod := range g.pods.byLink {
		if !g.mayRoute(pod) {
			links[name] = pod.link(name)
		}
	}
	return links
}

// mayRoute reports whether a pod is exempt from anti-spoofing. If any namespace is trusted, a pod without a record is
// exempt too until the API server tells us its namespace.
func (g *gate) mayRoute(pod *localPod) bool {
	switch {
	case pod.Namespace != "":
		return slices.Contains(g.trusted, pod.Namespace)
	case pod.Standing != nil:
		return slices.Contains(g.trusted, pod.Standing.Namespace)
	}
	return len(g.trusted) > 0 && pod.ID == ""
}

package policies

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// These are the times between two looks of the gate without an event.
const (
	gateRetry  = time.Second // while it has a fault, or the enforcer lacks its objects
	gateResync = time.Minute
)

// A gate keeps the state that policies need before the first packet of a pod: the file that tells the plugins which
// pods must wait, the attachments of the enforcer, and the addresses that each link admits.
type gate struct {
	node     *agent.Node
	config   agent.Config
	socket   string // for plugins; the file is beside it
	enforcer *policy.Enforcer
	guard    guard.Guard
	trusted  []string // namespaces whose pods may use any address
	tiered   bool     // the source delivers cluster policies

	stale, reported chan struct{} // ask for sync, and for remember
	wasIdle         atomic.Bool
	blind           atomic.Bool // the file was written without cluster policies, and these are not listed yet

	mu       sync.Mutex
	loaded   bool
	policies map[string]map[string]bool      // names by namespace; nil until they are listed
	subjects map[string]policy.ClusterPolicy // by name, see byNameAlone; nil until they are listed
	pods     localPods
	attached map[string]policy.Attachment // by ID

	closedMu sync.Mutex  // for readers that must not wait
	closed   remote.Gate // from the file until the policies are listed
}

func newGate(n *agent.Node, enforcer *policy.Enforcer, trusted []string) *gate {
	c := n.Config()
	return &gate{
		node: n, config: c, socket: conflist.Socket(c.DataDir, c.Network),
		enforcer: enforcer, guard: guard.Guard{Network: c.Network}, trusted: trusted,
		tiered: enforcer.Sink().ClusterPolicies != nil,
		stale:  make(chan struct{}, 1), reported: make(chan struct{}, 1), pods: localPods{config: c},
	}
}

func (g *gate) trigger() { host.Nudge(g.stale) }

// closure returns the last word on the namespaces. Its field Closed is nil while they are unknown.
func (g *gate) closure() remote.Gate {
	g.closedMu.Lock()
	defer g.closedMu.Unlock()
	return g.closed
}

// setClosure reports whether it has changed.
func (g *gate) setClosure(now remote.Gate) bool {
	g.closedMu.Lock()
	defer g.closedMu.Unlock()
	changed := g.closed.Closed == nil || !slices.Equal(g.closed.Closed, now.Closed) ||
		!slices.Equal(g.closed.Open, now.Open)
	g.closed = remote.Gate{Closed: append([]string{}, now.Closed...), Open: now.Open, Trusted: g.trusted}
	return changed
}

func (g *gate) known() bool       { return g.closure().Closed != nil }
func (g *gate) hasPolicies() bool { return len(g.closure().Closed) > 0 }

// isOpen reports whether it is known that policies do not select pods of a namespace.
func (g *gate) isOpen(namespace string) bool {
	return g.known() && !g.blind.Load() && !g.closure().Closes(namespace)
}

// idle reports whether the cluster is known not to have policies.
func (g *gate) idle() bool { return g.known() && !g.blind.Load() && !g.hasPolicies() }

// start attaches the running pods.
func (g *gate) start(ctx context.Context) { g.publish(g.sync(ctx)) }

// load reads the state of the earlier agent, once.
func (g *gate) load() {
	if g.loaded {
		return
	}
	g.loaded = true
	_, err := os.Lstat(tieredPath(g.config))
	g.blind.Store(g.tiered && err != nil)
	if last, err := remote.ReadGate(g.socket); err == nil {
		g.setClosure(last)
	}
	g.pods.load()
}

func (g *gate) files() map[string]func() {
	return map[string]func(){remote.GatePath(g.socket): g.trigger}
}

// run returns when ctx ends. Links also report the pods that start without the agent's answer, and the end of all pods.
func (g *gate) run(ctx context.Context) error {
	ns, err := netif.Current()
	if err != nil {
		return err
	}
	defer ns.Close()
	var watching sync.WaitGroup
	defer watching.Wait()
	watch, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	watching.Go(func() { fail(ns.Watch(watch, g.trigger)) })
	watching.Go(func() { fail(g.guard.Watch(watch, g.trigger)) })
	var again <-chan time.Time
	for {
		select {
		case <-watch.Done():
			if ctx.Err() != nil {
				return nil
			}
			return context.Cause(watch)
		case <-g.reported:
			if !g.remember() {
				continue
			}
		case <-g.stale:
		case <-again:
		}
		err := g.sync(ctx)
		g.publish(err)
		switch {
		case g.enforcer.Rules() == nil, err != nil && !errors.Is(err, errors.ErrUnsupported):
			again = time.After(gateRetry)
		default:
			again = time.After(gateResync)
		}
	}
}

// publish also renews conflist and warnings, which depend on whether the cluster has policies.
func (g *gate) publish(err error) {
	g.node.Warn("gate", err)
	if idle := g.idle(); g.wasIdle.Swap(idle) != idle {
		g.node.Refresh()
	}
}

func (g *gate) warnings() []string {
	list := g.node.Conflist()
	if list == nil || !g.hasPolicies() || bytes.Contains(list, []byte(`"`+conflist.NoticesType+`"`)) {
		return nil
	}
	return []string{"new pods are not isolated until the kubelet reports their addresses; " +
		`use cnikit-bridge or cnikit-ptp without another "notify" in -conflist-template`}
}

// sync brings file, enforcer and tables in line with the policies and the pods of this node.
func (g *gate) sync(ctx context.Context) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.load()
	fileErr := g.writeFile()
	podsErr := g.attach(ctx)
	shutErr := g.shut(ctx)
	guardErr := g.restrict(ctx)
	return errors.Join(fileErr, podsErr, shutErr, guardErr, g.pods.save())
}

// admit is the part of sync that a recorded pod needs before its first packet.
func (g *gate) admit(ctx context.Context, link string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer g.trigger()
	g.load()
	if err := g.attach(ctx); err != nil {
		return err
	}
	pod := g.pods.byLink[link]
	if pod == nil || !g.hasPolicies() || g.mayRoute(pod) {
		return nil
	}
	if err := g.guard.Restrict(pod.link(link)); !errors.Is(err, errors.ErrUnsupported) { // that is a warning
		return err
	}
	return nil
}

// release takes the addresses of a pod out of the rules, unless its namespace has got a policy.
func (g *gate) release(pod policy.Attachment) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.isOpen(pod.Namespace) {
		return cni.Errorf(cni.CodeTryAgain, "the namespace %s has just got a policy", pod.Namespace)
	}
	return g.guard.Release(pod.Addresses...)
}

// attach passes the changes of the node's pods to the enforcer.
func (g *gate) attach(ctx context.Context) error {
	err := g.pods.look(ctx)
	now := map[string]policy.Attachment{}
	for _, pod := range g.pods.byLink {
		// A runtime may omit the namespace. Then only the API has the owner of the address.
		if pod.Namespace != "" || pod.ID != "" && g.config.Serve.Notices {
			now[pod.ID] = pod.Attachment
		}
	}
	for id := range g.attached {
		if _, stays := now[id]; !stays {
			g.enforcer.Detach(id)
		}
	}
	for id, a := range now {
		if !reflect.DeepEqual(a, g.attached[id]) {
			g.enforcer.Attach(a)
		}
	}
	g.attached = now
	g.pods.judge(g.enforcer)
	return err
}

// remember stores which pods are isolated, and reports whether that has changed.
func (g *gate) remember() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.pods.judge(g.enforcer)
}

// shut closes the isolated pods if their rules are lost while the API server is away.
func (g *gate) shut(ctx context.Context) error {
	last := map[netip.Addr]policy.Standing{}
	for _, pod := range g.pods.byLink {
		suspect := g.closure().Closes(pod.Namespace)
		standing := policy.Standing{Ingress: suspect, Egress: suspect}
		if pod.Standing != nil {
			standing = *pod.Standing
		}
		for _, a := range pod.Addresses {
			last[a] = standing
		}
	}
	done, err := g.enforcer.Shut(ctx, last)
	if done {
		g.config.Log.Warn("the rules for NetworkPolicies are lost, " +
			"so isolated pods are closed until the API server has answered")
	}
	return err
}

// restrict leaves the tables alone while it is unknown whether the cluster has policies.
func (g *gate) restrict(ctx context.Context) error {
	if !g.known() {
		return nil
	}
	if !g.hasPolicies() {
		return g.guard.Remove()
	}
	err := g.guard.Keep(func() (links []guard.Link) {
		_ = g.pods.look(ctx) // attach has reported the error
		for name, pod := range g.pods.byLink {
			if !g.mayRoute(pod) {
				links = append(links, pod.link(name))
			}
		}
		return links
	})
	if err != nil {
		return fmt.Errorf("pods may bypass NetworkPolicies with other addresses: %w", err)
	}
	return nil
}

// mayRoute also spares a pod without a record until the API has named its namespace, because it may be a trusted one.
func (g *gate) mayRoute(pod *localPod) bool {
	switch {
	case pod.Namespace != "":
		return slices.Contains(g.trusted, pod.Namespace)
	case pod.Standing != nil:
		return slices.Contains(g.trusted, pod.Standing.Namespace)
	}
	return len(g.trusted) > 0 && pod.ID == ""
}

package pair

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/wait"
)

// These are the prefixes of the aliases on interfaces. Each plugin also deletes the
// interfaces of the other, so that a network can change its type while containers run.
const (
	Bridge = "cnikit"
	PTP    = "cnikit-ptp"
)

// Config is the common part of the configurations.
type Config struct {
	Mark string // Bridge or PTP

	IPAM string // type of the IPAM plugin; empty: none
	DNS  cni.DNS
	Link string  // kind of the pair; empty: veth
	MTU  int     // bytes; 0: the default of the plugin
	MAC  [6]byte // of the container's interface; zero: a random one

	Bridge string // of which the node's end is a port; empty: none
	VLAN   int    // of the container on that bridge; 0: none

	Notify string // type of the plugin that runs before the link is up; empty: none

	Masquerade  bool
	CheckSource bool   // drop the container's frames unless their source is its MAC address
	RulesDir    string // where the rules for Masquerade and CheckSource are recorded; empty: nowhere

	Gateway      bool // the node is the gateway; if the IPAM plugin has no gateway, at the first address of the subnet
	DefaultRoute bool // through the gateway, for the families without one
	OffLink      bool // other hosts of the subnets are reached through the gateway
	Probe        bool // look for duplicate addresses

	ReadyFile, TunnelDevice string // for STATUS; empty: none
	AddNeedsReady           bool   // ADD checks them, too

	raw       []byte           // the whole configuration
	rangeSets func() rangeSets // of raw; STATUS asks for each set
}

// Attachment is one attachment during a command.
type Attachment struct {
	Config
	Owner netif.Owner
	Node  *netif.Namespace
	Log   *slog.Logger

	// These fields are set during an ADD.
	Pod             *netif.Namespace
	Host, Container netif.Interface // the ends of the pair
	Layout          Layout
	Live            bool // the container's interface was up before it got its addresses

	netns    *cni.NetNS
	prev     *cni.Result
	undo     func(what string, fn func(context.Context) error)
	detach   func(ctx context.Context, remove func() error) error
	delegate *cni.Delegate // nil: none
	notify   notifier      // nil: none
	rules    *rules        // nil until openRules

	// leaseSyncs has the syncs of a built-in IPAM plugin, which overlap with the later steps of an ADD.
	leaseSyncs wait.Deferred
}

// For opens the node, which is the network namespace of the calling thread. The caller must
// call Close.
func For[C any](r *cni.Request[C], c Config) (*Attachment, error) {
	node, err := netif.Current()
	if err != nil {
		return nil, err
	}

	c.raw = r.RawConfig
	c.rangeSets = sync.OnceValue(func() rangeSets { return indexRangeSets(r.RawConfig) })
	a := &Attachment{
		Config: c, Node: node, netns: &r.NetNS, prev: r.PrevResult, Log: r.Log, undo: r.Undo,
		notify: newNotifier(r, c.Notify),
		Owner:  netif.Owner{Plugin: c.Mark, Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName},
	}
	a.detach = func(ctx context.Context, remove func() error) error { return ifconfig.Detach(ctx, r, c.IPAM, remove) }
	if c.IPAM != "" {
		a.delegate = r.Delegate(c.IPAM)
	}
	return a, nil
}

// Command returns the function of a plugin that opens the attachment, runs fn and closes the attachment.
func Command[C any](shared func(C) Config, fn func(context.Context, *Attachment, *cni.Request[C]) error,
) func(context.Context, *cni.Request[C]) error {
	return func(ctx context.Context, r *cni.Request[C]) error {
		a, err := For(r, shared(r.Config))
		if err != nil {
			return err
		}
		defer a.Close()

		return fn(ctx, a, r)
	}
}

// GC is the GC of both plugins, for [Command].
func GC[C any](ctx context.Context, a *Attachment, r *cni.Request[C]) error {
	return a.GC(ctx, r.Valid)
}

// Close closes the handles.
func (a *Attachment) Close() {
	_ = a.leaseSyncs.Wait() // only an ADD that has failed already leaves any

	a.Node.Close()
	if a.Pod != nil {
		a.Pod.Close()
	}
	if a.rules != nil {
		a.rules.close()
	}
}

// HostName returns the name of the node's end.
func (a *Attachment) HostName() string {
	return netif.HostName(a.Owner.ContainerID, a.Owner.IfName)
}

// Undo registers an undo step of an ADD, with a handle of its own: the handles of the
// attachment are already closed when the step runs.
func (a *Attachment) Undo(what string, fn func(context.Context, *netif.Namespace) error) {
	a.undo(what, func(ctx context.Context) error {
		node, err := netif.Current()
		if err != nil {
			return err
		}
		defer node.Close()

		return fn(ctx, node)
	})
}

// Enter opens the container's namespace and reports faults that would make the ADD fail,
// before the ADD reserves or creates anything.
func (a *Attachment) Enter(ctx context.Context) (err error) {
	if err := a.Owner.Validate(); err != nil {
		return cni.Errorf(cni.CodeInvalidEnvironment, "CNI_CONTAINERID=%s: %w", a.Owner.ContainerID, err)
	}
	if a.AddNeedsReady {
		if err := a.awaitReady(ctx); err != nil {
			return cni.Errorf(cni.CodeTryAgain, "%w", err)
		}
	}

	if a.Pod, err = netif.Open(a.netns.Path); err != nil {
		return err
	}
	_, err = a.Pod.Link(a.Owner.IfName)
	if err == nil {
		return a.nameTakenError()
	}
	if !errors.Is(err, netif.ErrNotFound) {
		return err
	}

	return a.checkHostEnd(ctx)
}

func (a *Attachment) nameTakenError() error {
	return cni.Errorf(cni.CodeInvalidEnvironment,
		"CNI_IFNAME=%s: the container has an interface of that name; choose another, or DEL first", a.Owner.IfName)
}

// Plug creates the pair with both ends down. Its undo step deletes the pair with all its settings.
func (a *Attachment) Plug(mtu int) error {
	veth := netif.Veth{
		Name: a.HostName(), Alias: a.Owner.Alias(), Peer: a.Owner.IfName, PeerMAC: a.MAC, MTU: mtu, Netkit: a.Link == netkit,
	}
	host, container, err := a.Node.CreateVeth(veth, a.Pod)
	if errors.Is(err, netif.ErrExists) {
		if err := a.removeLeftover(); err != nil {
			return err
		}
		host, container, err = a.Node.CreateVeth(veth, a.Pod)
	}
	if err != nil {
		if _, e := a.Pod.Link(a.Owner.IfName); e == nil {
			return a.nameTakenError()
		}
		return a.explainLink(err)
	}

	a.Host = a.Node.On(host)
	a.Container = a.Pod.On(container)
	a.MAC = [6]byte(container.MAC)
	a.Undo("remove the pair", func(_ context.Context, node *netif.Namespace) error {
		return node.Named(host.Name).Delete()
	})
	return nil
}

// removeLeftover deletes the node's end of an incomplete earlier attachment of the same
// container and interface.
func (a *Attachment) removeLeftover() error {
	old, err := a.Node.Link(a.HostName())
	if errors.Is(err, netif.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	if err := a.checkLeftover(old); err != nil {
		return err
	}

	a.Log.Warn("replacing the leftover of an earlier attachment", "interface", old.Name, "alias", old.Alias)
	return a.Node.Named(old.Name).Delete()
}

var errInUse = errors.New("is in use")

// graceTime is how long an attachment may look alive after its container has stopped:
// sockets, for instance, release the namespace only after the last process.
const graceTime = 2 * time.Second

// checkHostEnd reports an interface that removeLeftover would refuse, before the IPAM plugin
// runs: undoing the IPAM plugin would release the address of the existing attachment. It waits
// up to graceTime for the old pair to go away, in case the container has just died and is being
// restarted under the same ID.
func (a *Attachment) checkHostEnd(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, graceTime)
	defer cancel()

	for {
		old, err := a.Node.Link(a.HostName())
		if errors.Is(err, netif.ErrNotFound) {
			return nil
		}
		if err == nil {
			err = a.checkLeftover(old)
		}
		if !errors.Is(err, errInUse) {
			return err
		}

		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return err
		}
	}
}

// checkLeftover refuses to replace the interface of another program, and an attachment in use:
// its end is up, which is the last step of an ADD, and the namespace with the other end still
// exists. An ADD that was killed early leaves an end without an alias.
func (a *Attachment) checkLeftover(old netif.Link) error {
	switch other, parsed := a.ownerOf(old); {
	case !old.Paired():
		return a.conflictError("the node already has a %s named %s, and this attachment needs that name; rename or remove it",
			old.Kind, old.Name)
	case parsed && other != a.Owner:
		return a.conflictError("this attachment already exists in the network %q (host interface %s); DEL it there first",
			other.Network, old.Name)
	case old.Alias != "" && !parsed:
		return a.conflictError(
			"this attachment needs the host interface name %s, which belongs to something else: its alias is %q",
			old.Name, old.Alias)
	case old.Up || old.Carrier:
		orphaned, err := a.Node.On(old).Orphaned()
		if orphaned || errors.Is(err, netif.ErrNotFound) {
			return nil
		}
		return errors.Join(err,
			a.conflictError(
				"this attachment %w through the node's %s, with another network namespace or interface name; DEL it first",
				errInUse, old.Name))
	}
	return nil
}

func (a *Attachment) conflictError(format string, args ...any) error {
	args = append([]any{a.Owner.ContainerID, a.Owner.IfName}, args...)
	return cni.Errorf(cni.CodeInvalidEnvironment, "CNI_CONTAINERID=%s, CNI_IFNAME=%s: "+format, args...)
}

// ownerOf returns the attachment for which a plugin of this module created the interface, in
// the form of a.Owner.
func (a *Attachment) ownerOf(link netif.Link) (o netif.Owner, ok bool) {
	o, ok = netif.ParseOwner(link.Alias)
	ok = ok && (o.Plugin == Bridge || o.Plugin == PTP)
	o.Plugin = a.Owner.Plugin
	return o, ok
}

// Ends returns both ends of the attachment of a CHECK. The node's end has another name if
// another plugin served the network before.
func (a *Attachment) Ends() (host, container netif.Link, err error) {
	pod, err := netif.Open(a.netns.Path)
	if err != nil {
		return host, container, err
	}
	defer pod.Close()

	if container, err = pod.Link(a.Owner.IfName); err != nil {
		return host, container, err
	}

	if a.ownsPrevResult() {
		host, err = a.Node.Link(a.HostName())
	} else {
		host, err = otherEnd(a.Node, container)
	}
	if err != nil {
		return host, container, fmt.Errorf("check the node's end of %s: %w", container.Name, err)
	}

	if host.Peer != container.Index || container.Peer != host.Index {
		err = fmt.Errorf("the node's interface %q is not the other end of the container's %s", host.Name, container.Name)
	}
	return host, container, err
}

// ownsPrevResult reports whether a plugin of this module returned the previous result.
func (a *Attachment) ownsPrevResult() bool {
	_, index := a.prev.Interface(a.HostName(), "") // no sandbox: a host interface
	return index >= 0
}

// Recorded returns the layout of the container's interface in the previous result.
func (a *Attachment) Recorded() Layout {
	l := Layout{}
	if a.prev == nil {
		return l
	}

	_, index := a.prev.Interface(a.Owner.IfName, a.netns.Path)
	for _, ip := range a.prev.IPs {
		if ip.Interface != nil && *ip.Interface == index {
			l.IPs = append(l.IPs, ip)
		}
	}
	return l
}

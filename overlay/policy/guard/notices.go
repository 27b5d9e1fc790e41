package guard

import (
	"context"
	"errors"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

const noticesType = "cnikit-notices"

// Notices returns the plugin that lets NetworkPolicies protect a pod from its first packet. Chain it behind any plugin
// that connects pods to the node with a veth or netkit pair, or make it the "notify" delegate of cni/bridge or cni/ptp.
// When chained, it leaves the link unprotected for a moment before its ADD and after its DEL, but the pod runs no
// containers then.
//
// It reports each pod to the node agent, as [remote.Client.GatedNotices] does. While the agent is down, pods of
// namespaces that may have policies wait; for the others it calls [Guard.Release] and [Guard.Restrict] itself. It
// refuses a pod without such a pair if its namespace may have policies. DEL leaves the link's anti-spoofing rules to
// the agent, which removes them when it runs again.
//
// When the agent of package overlay/agent needs notices, it adds an "agent" object with its socket to the plugin's
// configuration. Without a socket, the plugin only passes the previous result on. The agent recognizes the plugin by
// the type cnikit-notices or PROGRAM-notices or, under any other type, by the key "notify": "cnikit-notices".
func Notices() cni.Handler {
	return cni.Plugin[noticesConfig]{
		Type: noticesType, About: "CNI plugin that reports pods to the node agent, for their NetworkPolicies",
		Delegates: cni.Builtin{noticesType: remote.Client{}.GatedNotices(admit)},
		Add:       add, Del: forward((*cni.Delegate).Del), Check: forward((*cni.Delegate).Check),
		Status: forward((*cni.Delegate).Status), GC: forward((*cni.Delegate).GC),
	}.Handler()
}

// noticesConfig is the part of the plugin's configuration that the node agent adds; see [Notices].
type noticesConfig struct {
	Agent struct {
		Socket string `json:"socket"`
		Gate   bool   `json:"gate"`
	} `json:"agent"`
}

// idle reports whether there is no agent to notify. A gate without a socket does not count as idle, so that the
// delegate reports this mistake.
func (c noticesConfig) idle() bool { return c.Agent.Socket == "" && !c.Agent.Gate }

type request = cni.Request[noticesConfig]

// notifier returns the delegate that talks to the agent. It always uses CNI 1.1.0, because results of old versions
// list no interfaces.
func notifier(ctx context.Context, r *request, prev *cni.Result) *cni.Delegate {
	memo := document.MemoOf(ctx)
	config, _ := memo.Parse(r.RawConfig) // cannot fail: the request was already decoded
	current := memo.Encode(config.With("cniVersion", ordered.Quote("1.1.0")))
	return r.DelegateWith(noticesType, cni.DelegateOptions{Config: current, PrevResult: prev})
}

// forward returns a handler that passes a CNI command on to the notifier, unless the plugin is idle.
func forward(command func(*cni.Delegate, context.Context) error) func(context.Context, *request) error {
	return func(ctx context.Context, r *request) error {
		if r.Config.idle() {
			return nil
		}
		return command(notifier(ctx, r, nil), ctx)
	}
}

func add(ctx context.Context, r *request) (*cni.Result, error) {
	prev, err := r.RequirePrevResult()
	if err != nil || r.Config.idle() {
		return prev, err
	}

	link, err := hostEnd(r)
	if err != nil {
		return nil, err
	}

	_, err = notifier(ctx, r, podResult(r, link)).Add(ctx)
	return prev, err
}

// hostEnd returns the name of the host end of the pod's link, or "". prevResult may omit that interface or list others
// too, and restricting a bridge or uplink by mistake would cut off the whole node. So hostEnd asks the kernel, unless
// prevResult has the name that is derived from this very attachment, as with cni/bridge and cni/ptp.
func hostEnd(r *request) (string, error) {
	if own, index := r.PrevResult.Interface(netif.HostName(r.ContainerID, r.IfName), ""); index >= 0 {
		return own.Name, nil
	}

	node, err := netif.Current()
	if err != nil {
		return "", err
	}
	defer node.Close()

	end, err := ifconfig.HostEnd(r, node)
	if !errors.Is(err, netif.ErrWrongKind) && !errors.Is(err, netif.ErrNotFound) {
		return end.Name(), err
	}

	// The pod has no veth or netkit pair, so policies cannot protect it. The gate says whether they need to.
	namespace, _ := r.Args.Get("K8S_POD_NAMESPACE")
	switch gate, gateErr := remote.ReadGate(r.Config.Agent.Socket); {
	case gateErr != nil && r.Config.Agent.Gate: // without "gate", the agent may not enforce policies at all
		return "", cni.Errorf(cni.CodeTryAgain, "the pod waits for the node agent: %w", gateErr)
	case gate.Closes(namespace) && !gate.Audit:
		return "", cni.Errorf(cni.CodeInvalidConfig, "the namespace %s may have policies, which cannot protect the pod: %w; "+
			"attach it with a plugin that creates a veth or netkit pair, such as bridge or ptp", namespace, err)
	}
	return "", nil
}

// podResult returns a result with only the pod's link and IPs. Like container runtimes, it takes an IP to be the pod's
// if prevResult assigns it to an interface named r.IfName, or to none. [cni.ParseResult] has checked the indices.
func podResult(r *request, link string) *cni.Result {
	prev, result := r.PrevResult, &cni.Result{}
	if link != "" {
		result.AddInterface(cni.Interface{Name: link})
	}

	pod, _ := prev.Interface(r.IfName, r.NetNS.Path)
	index := result.AddInterface(cni.Interface{Name: r.IfName, Sandbox: r.NetNS.Path, MAC: pod.MAC})
	for _, ip := range prev.IPs {
		if ip.Interface == nil || prev.Interfaces[*ip.Interface].Name == r.IfName {
			result.IPs = append(result.IPs, cni.IP{Address: ip.Address, Interface: index})
		}
	}
	return result
}

// admit does the agent's work for a pod whose namespace has no policies.
func admit(_ context.Context, p remote.Passage) error {
	g := Guard{Network: p.Network, Audit: p.Gate.Audit}
	if err := g.Release(p.Addresses...); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%w", err)
	}

	if slices.Contains(p.Gate.Trusted, p.Namespace) || p.Link == "" {
		return nil
	}

	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	link, err := node.Link(p.Link)
	if err == nil {
		err = g.Restrict(Link{Name: link.Name, Bridged: link.Master != 0, Addresses: p.Addresses})
	}
	if err != nil && !errors.Is(err, errors.ErrUnsupported) { // the agent warns of such a kernel
		return cni.Errorf(cni.CodeTryAgain, "%w", err)
	}
	return nil
}

package guard

import (
	"context"
	"errors"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/ordered"
)

const noticesType = "cnikit-notices"

// Notices returns the plugin with which NetworkPolicies protect a pod from its first packet. Chain it behind any plugin
// that connects pods to the node with a veth or netkit pair, or make it the "notify" delegate of cni/bridge or cni/ptp.
//
// It reports each pod to the node agent, as [remote.Client.GatedNotices] does. While the agent is down, pods of
// namespaces with policies wait; for the others it calls [Guard.Release] and [Guard.Restrict] itself. It refuses a pod
// without such a pair if its namespace has policies.
//
// The agent of package overlay/agent adds the object "agent" with its socket to the configuration when it needs
// notices. Without a socket the plugin only passes the result on. The agent knows the plugin by the types
// cnikit-notices and PROGRAM-notices, and under any other type by the key "notify": "cnikit-notices".
func Notices() cni.Handler {
	return cni.Plugin[noticesConfig]{
		Type: noticesType, About: "CNI plugin that reports pods to the node agent, for their NetworkPolicies",
		Delegates: cni.Builtin{noticesType: remote.Client{}.GatedNotices(admit)},
		Add:       add, Del: forward((*cni.Delegate).Del), Check: forward((*cni.Delegate).Check),
		Status: forward((*cni.Delegate).Status), GC: forward((*cni.Delegate).GC),
	}.Handler()
}

type noticesConfig struct {
	Agent struct {
		Socket string `json:"socket"`
		Gate   bool   `json:"gate"`
	} `json:"agent"`
}

// idle is false for a gate without a socket, which is a mistake that the delegate reports.
func (c noticesConfig) idle() bool { return c.Agent.Socket == "" && !c.Agent.Gate }

type request = cni.Request[noticesConfig]

// notifier returns the delegate that talks to the agent. The results of old versions do not have interfaces.
func notifier(r *request, prev *cni.Result) *cni.Delegate {
	config, _ := ordered.Parse(r.RawConfig) // decoded before
	current := config.With("cniVersion", ordered.Quote("1.1.0")).Encode()
	return r.DelegateWith(noticesType, cni.DelegateOptions{Config: current, PrevResult: prev})
}

func forward(command func(*cni.Delegate, context.Context) error) func(context.Context, *request) error {
	return func(ctx context.Context, r *request) error {
		if r.Config.idle() {
			return nil
		}
		return command(notifier(r, nil), ctx)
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
	_, err = notifier(r, describe(r, link)).Add(ctx)
	return prev, err
}

// hostEnd returns the name of the node's end of the pod, or "". It asks the kernel, because a result may omit that
// interface or list others beside it, and a restricted bridge or uplink would cut off the whole node.
func hostEnd(r *request) (string, error) {
	node, err := netif.Current()
	if err != nil {
		return "", err
	}
	defer node.Close()
	end, err := ifconfig.HostEnd(r, node)
	if !errors.Is(err, netif.ErrWrongKind) && !errors.Is(err, netif.ErrNotFound) {
		return end.Name(), err
	}
	namespace, _ := r.Args.Get("K8S_POD_NAMESPACE")
	switch gate, gateErr := remote.ReadGate(r.Config.Agent.Socket); {
	case gateErr != nil && r.Config.Agent.Gate: // otherwise the agent may not enforce policies at all
		return "", cni.Errorf(cni.CodeTryAgain, "the pod waits for the node agent: %w", gateErr)
	case gate.Closes(namespace) && !gate.Audit:
		return "", cni.Errorf(cni.CodeInvalidConfig, "the policies of the namespace %s cannot protect the pod: %w; "+
			"attach it with a plugin that creates a veth or netkit pair, such as bridge or ptp", namespace, err)
	}
	return "", nil
}

// describe returns a result with only the pod's link and addresses. As for runtimes, an address belongs to the pod if
// the previous result gives it the name of the pod's interface, or no interface. [cni.ParseResult] has checked the
// indices.
func describe(r *request, link string) *cni.Result {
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

// admit does the work of the agent for a pod whose namespace does not have policies.
func admit(_ context.Context, p remote.Passage) error {
	g := Guard{Network: p.Network, Audit: p.Gate.Audit}
	if err := g.Release(p.Addresses...); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%w", err)
	}
	if len(p.Gate.Closed) == 0 || slices.Contains(p.Gate.Trusted, p.Namespace) || p.Link == "" {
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

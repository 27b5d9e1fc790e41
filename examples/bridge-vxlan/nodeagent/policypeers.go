package nodeagent

import (
	"cmp"
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/cnikit/cnikit/overlay"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

// policyPeers is the state of the watch of other nodes' Pods. A new pod does not wait for it.
type policyPeers struct {
	missing atomic.Bool
	trouble error // guarded by agent.updating
}

// policyOptions returns the options for the source of policies. Without peers, onError receives their errors, too.
func (a *agent) policyOptions(onError func(error), peers *policyPeers) policykube.Options {
	o := policykube.Options{Node: a.opts.node, OnError: onError, PodCIDRs: a.podCIDRsOf, Publisher: a.publisher}
	if peers != nil {
		o.OnPeers = func(missing bool, err error) {
			peers.missing.Store(missing)
			a.warnOf(&peers.trouble)(err)
		}
	}
	return o
}

// podCIDRsOf returns nil for a node that is unknown or unusable.
func (a *agent) podCIDRsOf(node string) []netip.Prefix {
	t, _ := a.tracker.Topology()
	if t.Self != nil && t.Self.Name == node {
		return t.Self.PodCIDRs
	}
	i, found := slices.BinarySearchFunc(t.Peers, node, func(p overlay.Peer, name string) int { return cmp.Compare(p.Name, name) })
	if !found {
		return nil
	}
	return t.Peers[i].PodCIDRs
}

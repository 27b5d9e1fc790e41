package policy

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A Standing is the isolation state of a local pod IP. An agent stores it for [Enforcer.Shut].
type Standing struct {
	Namespace       string // of the pod that owns the IP; empty if there is none
	Ingress, Egress bool   // the IP is isolated in this direction
	Audited         bool   // audit mode lets all its denied packets pass
}

// Standing returns the standing of an address. ok is false until the source has delivered all kinds of objects.
func (e *Enforcer) Standing(a netip.Addr) (s Standing, ok bool) {
	e.mu.Lock()
	defer e.mu.Unlock()

	rules := e.want.rules
	if rules == nil {
		return s, false
	}

	s.Namespace, _ = e.index.owner(a)
	s.Ingress, s.Egress = rules.isolated[ingress][a] != nil, rules.isolated[egress][a] != nil
	s.Audited = e.config.Audit.liftsAll(rules, a)
	return s, true
}

// Shut denies all traffic of the IPs that were isolated according to last, if the kernel has lost the rules and the
// source has not yet delivered the objects to rebuild them. It reports whether it did so. Call it repeatedly while
// [Enforcer.Rules] returns nil.
//
// IPs that remain in audit mode are exempt. If the kernel still has an earlier enforcer's rules, Shut ends audit mode
// there for the namespaces that are no longer in [Config].Audit.
func (e *Enforcer) Shut(ctx context.Context, last map[netip.Addr]Standing) (bool, error) {
	e.mu.Lock() // held throughout, so these rules cannot overwrite the first ones from the source
	defer e.mu.Unlock()

	if e.want.rules != nil {
		return false, nil
	}
	if err := e.kernel.endAudit(last); err != nil {
		return false, err
	}

	config := e.config
	config.Audit = nil // the audited pods are left out of the cluster below
	config.ClusterPolicies, config.PodCIDRs = false, false
	interim, err := New(config)
	if err != nil {
		return false, err
	}

	c := denyAllCluster(e.config.Node, e.config.Audit.enforced(last))
	if len(c.Pods) == 0 {
		return false, nil
	}
	if inForce, err := interim.kernel.inForce(); inForce || err != nil {
		return false, err
	}

	_ = interim.kernel.withTable(func(*nft.Conn) error { // the write below reports the error
		interim.want.ipvs = interim.kernel.findIPVS()
		return nil
	})

	sink := interim.Sink()
	sink.Namespaces.Replace(nil)
	sink.Pods.Replace(c.Pods)
	sink.Policies.Replace(c.Policies)
	if err := interim.kernel.Apply(ctx, e.config.table(), interim.want, nil); err != nil {
		return false, fmt.Errorf("block the traffic of previously isolated pods: %w", err)
	}
	return true, nil
}

// denyAllCluster returns a cluster with a pod and a deny-all policy for each isolated IP.
func denyAllCluster(node string, last map[netip.Addr]Standing) (c Cluster) {
	for a, s := range last {
		labels := map[string]string{"address": a.String()}
		p := Policy{Namespace: s.Namespace, Name: a.String(), Pods: Match(labels)}
		if s.Ingress {
			p.Ingress = &Isolation{}
		}
		if s.Egress {
			p.Egress = &Isolation{}
		}

		if s.Ingress || s.Egress {
			c.Policies = append(c.Policies, p)
			c.Pods = append(c.Pods, Pod{
				Namespace: p.Namespace, Name: p.Name, Node: node, Labels: NewLabels(labels), Addresses: []netip.Addr{a},
			})
		}
	}
	return c
}

// inForce reports whether the fixed chains have rules. It ignores hooks, which are absent while no pod is isolated.
func (k *kernel) inForce() (found bool, err error) {
	err = netns.Within(k.NetNS, func() (err error) {
		found, err = nft.HasRules(familyINet, k.table(), ingress.String(), egress.String())
		return err
	})
	return found, err
}

package pair

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/cni"
)

// Status fails if no ADD could succeed, as far as that shows without a change of the node. It runs STATUS of the
// delegates, too. fits, if not nil, is the plugin's own check of the node for a container with a.Layout.
//
// A full range or bridge does not count, and neither does the wait of the first pod for the agent: they pass by
// themselves, and Kubernetes evicts the pods of a node that is not ready.
func (a *Attachment) Status(ctx context.Context, fits func() error) error {
	if err := a.checkKernel(); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}

	if err := a.notify.run(ctx, (*cni.Delegate).Status); err != nil {
		return err
	}
	if a.delegate != nil {
		if err := a.delegate.Status(ctx); err != nil {
			return err
		}
	}

	if fits == nil {
		fits = func() error { return nil }
	}
	if err := a.tryRanges(fits); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return nil
}

// checkKernel reports whether the pair and its rules can be created.
func (a *Attachment) checkKernel() error {
	if a.Link == netkit {
		if err := a.Node.CheckNetkit(); err != nil {
			return a.explainLink(err)
		}
	}
	if !a.Masquerade && !a.CheckSource {
		return nil
	}

	err := a.openRules()
	if err == nil && a.Masquerade {
		err = a.rules.Masquerade.Try()
	}
	if err == nil && a.CheckSource {
		err = a.rules.SourceMACs.Try()
	}
	if err != nil {
		return fmt.Errorf("ipMasq and macspoofchk need nftables: %w", err)
	}
	return nil
}

// tryRanges runs the checks of an ADD, first without addresses and then for each range set. A container gets an address
// from each set, so a set fails if all its ranges do. Only two IPAM plugins are known to treat their ranges that way.
func (a *Attachment) tryRanges(fits func() error) error {
	if err := fits(); err != nil {
		return err
	}
	if a.IPAM != "cnikit-ipam" && a.IPAM != "host-local" {
		return nil
	}

	// One check usually covers all sets. A check for each would read the node's addresses again and again.
	sets := rangeSetsOf(a.raw)
	var firsts []configuredRange
	for _, set := range sets {
		firsts = append(firsts, set[:min(1, len(set))]...)
	}
	if a.tryContainer(fits, firsts...) == nil {
		return nil
	}

	for _, set := range sets {
		var err error
		for _, r := range set {
			if err = a.tryContainer(fits, r); err == nil {
				break
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// tryContainer sets the layout of a container with an address from each range, and checks it.
func (a *Attachment) tryContainer(fits func() error, ranges ...configuredRange) (err error) {
	var ips []cni.IP
	for _, r := range ranges {
		if ip, known := r.sampleIP(); known {
			ips = append(ips, ip)
		}
	}
	if len(ips) == 0 {
		return nil
	}

	if a.Layout, err = a.buildLayout(&cni.Result{IPs: ips}); err != nil {
		return err
	}
	for _, ip := range ips {
		if err := a.checkFamily(ip.Address.Masked()); err != nil {
			return err
		}
	}
	return fits()
}

// sampleIP returns an address that the range may give to a container, and whether it can guess one.
func (r configuredRange) sampleIP() (cni.IP, bool) {
	subnet, gateway := r.subnet(), r.gatewayAddr()
	if !subnet.IsValid() {
		return cni.IP{}, false // the IPAM plugin has accepted it, so it has a form that we don't know
	}

	addr := subnet.Addr().Next()
	if addr == gateway {
		addr = addr.Next()
	}
	return cni.IP{Address: netip.PrefixFrom(addr, subnet.Bits()), Gateway: gateway}, subnet.Contains(addr)
}

// checkFamily refuses a subnet whose family the kernel lacks, or for which the node cannot be the gateway.
func (a *Attachment) checkFamily(subnet netip.Prefix) error {
	if subnet.Addr().Is6() {
		if _, err := a.Node.Sysctl("net/ipv6/conf/all/disable_ipv6"); errors.Is(err, errors.ErrUnsupported) {
			return fmt.Errorf("the range %s needs IPv6, which is disabled in the kernel; enable it, or remove the range", subnet)
		}
	}

	if !a.Gateway {
		return nil
	}
	return a.Node.CheckForwarding(subnet)
}

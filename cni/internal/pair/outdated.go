package pair

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/wait"
)

// A runtime may have read the conflist just before the agent replaced it, and Multus keeps a copy. Such a configuration
// works for as long as its subnets are the node's, and the network still uses its plugin.

// outdatedConfigFix is for a configuration that is older than the agent's conflist.
const outdatedConfigFix = "if this lasts, read the node agent's log, " +
	"and restart any program that has copied the conflist, such as Multus"

// reportDelay is how long the agent's report may lag behind its conflist.
const reportDelay = time.Second

// checkPlugin refuses the bridge for a network that has left it.
func (a *Attachment) checkPlugin(r report) error {
	if a.Bridge == "" || r.NoBridgeFor != a.Owner.Network {
		return nil
	}
	return fmt.Errorf("the network %q uses ptp on this node, but this configuration still has the bridge; %s",
		a.Owner.Network, outdatedConfigFix)
}

// checkSubnets refuses a subnet that the node has lost. Only the agent knows whether the network takes its IPs from the
// Pod CIDRs at all.
func (a *Attachment) checkSubnets(ctx context.Context, r report) error {
	if r.PodCIDRsFor != a.Owner.Network {
		return nil
	}

	lost := r.lostSubnet(a.raw)
	if !lost.IsValid() || a.reportCatchesUp(ctx) {
		return nil
	}
	return fmt.Errorf("the node has the Pod CIDRs %v, but this configuration has the subnet %v; %s",
		prefixesIn(r.PodCIDRs), lost, outdatedConfigFix)
}

// reportCatchesUp waits briefly for a confirmed report that has the subnets of the configuration, which may be the
// agent's newest.
func (a *Attachment) reportCatchesUp(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, reportDelay)
	defer cancel()

	for wait.Sleep(ctx, reportPause) {
		r, err := a.readyReport()
		if err == nil && r.describes(a.raw) && r.isConfirmed() && a.checkPlugin(r) == nil {
			return true
		}
	}
	return false
}

// describes reports whether a configuration is for the node of the report. It may lack Pod CIDRs that were added later.
func (r report) describes(config []byte) bool {
	if len(subnetsOf(config)) == 0 { // another IPAM plugin has other keys
		return r.hasPodCIDRsIn(config)
	}
	return !r.lostSubnet(config).IsValid()
}

// lostSubnet returns a subnet of a configuration that is not the node's, or the zero Prefix.
//
// A template may have ranges beside the Pod CIDRs. If the report doesn't list them, any further range of a
// configuration that has all Pod CIDRs may be one.
func (r report) lostSubnet(config []byte) netip.Prefix {
	listed := prefixesIn(r.Subnets)
	if len(listed) == 0 && r.hasPodCIDRsIn(config) {
		return netip.Prefix{}
	}

	own := append(prefixesIn(r.PodCIDRs), listed...)
	for _, subnet := range subnetsOf(config) {
		if !inet.AnyCovers(own, subnet) {
			return subnet
		}
	}
	return netip.Prefix{}
}

// hasPodCIDRsIn reports whether all Pod CIDRs of the report appear in a configuration, under any key.
func (r report) hasPodCIDRsIn(config []byte) bool {
	podCIDRs := prefixesIn(r.PodCIDRs)
	isMissing := func(cidr netip.Prefix) bool { return !bytes.Contains(config, []byte(`"`+cidr.String()+`"`)) }
	return len(podCIDRs) > 0 && !slices.ContainsFunc(podCIDRs, isMissing)
}

// prefixesIn returns nil for anything but a list of prefixes, because another agent may use a key differently.
func prefixesIn(value json.RawMessage) (prefixes []netip.Prefix) {
	if json.Unmarshal(value, &prefixes) != nil {
		return nil
	}
	return prefixes
}

package segmentrules

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// obstacles returns the reasons why the kernel refuses the tables, joined.
func (r *Rules) obstacles() error {
	var errs []error
	for _, f := range families() {
		errs = append(errs, r.try(f))
	}
	return errors.Join(errs...)
}

// try returns the reason why the kernel refuses a table, and changes nothing.
func (r *Rules) try(f family) error {
	err := r.open(f, r.desired(), (*table).Try)
	if !errors.Is(err, errors.ErrUnsupported) {
		return err
	}

	return reconcile.Finding{
		Code: codes.KernelUnsupported, Subject: r.tableName(f),
		Message: "no segment is created on this node, because the kernel refuses the nftables table " + r.tableName(f) +
			" that closes them",
		Fix: "use a kernel with " + map[family]string{
			ip:     "CONFIG_NF_TABLES_IPV4, CONFIG_NFT_CT and CONFIG_NFT_FIB_IPV4",
			ip6:    "CONFIG_NF_TABLES_IPV6, CONFIG_NFT_CT and CONFIG_NFT_FIB_IPV6",
			bridge: "CONFIG_NF_TABLES_BRIDGE",
			arp:    "CONFIG_NF_TABLES_ARP",
		}[f] + ", and allow it to load these modules",
	}
}

// findings returns the host's rules that stop the segments' packets, and the senders that the guard has refused.
func (r *Rules) findings() (found reconcile.Findings) {
	obstacles, err := r.inspector.Obstacles("", "")
	if err != nil {
		found = append(found, reconcile.Finding{Code: codes.FirewallUnreadable, Message: err.Error()})
	}

	for _, o := range obstacles {
		if o.Option == "SkipAcceptForward" {
			o.Finding.Fix += ", or run the agent with -accept-forward"
		}
		found = append(found, o.Finding)
	}

	// Any pod can cause this finding, so it must not fail a check. The targets report a table that cannot be read.
	if refused, _ := r.addressesIn(refusedSet); len(refused) > 0 {
		found = append(found, reconcile.Finding{
			Level: reconcile.Advisory, Code: codes.UnknownTunnelSource, Subject: "segments",
			Message: fmt.Sprintf("datagrams to the segments' UDP port %d were dropped in the last minute, such as from %v",
				r.config.Port, refused[0]),
			Fix: "if that is a node, it must send from its node address to this one's, " +
				"and the route to it must lead through the link on which its packets arrive",
		})
	}
	return found
}

// findingsInterval is the time between checks of the host's firewall. They read it only if it has changed.
const findingsInterval = 6 * time.Second

// pollFindings starts a round whenever the findings change, because agents ask for them after rounds.
func (r *Rules) pollFindings(ctx context.Context, trigger func(...reconcile.Target)) error {
	var last reconcile.Findings
	for wait.Tick(ctx, findingsInterval) {
		if found := r.findings(); !slices.Equal(found, last) {
			last = found
			trigger(r.tables)
		}
	}
	return nil
}

// Drops counts the packets that the rules have dropped since they were last written.
type Drops struct {
	ToTunnel uint64 // These datagrams to the segments' port did not come from a node.

	// AtBridges has the packets between the node and a segment. Each broadcast of a segment counts, because a bridge
	// passes a copy to the node.
	AtBridges uint64
}

// Drops reads the counters from the kernel. They are 0 without the rules.
func (r *Rules) Drops() (d Drops, _ error) {
	for _, keeper := range r.keepers {
		if err := keeper.Do(func(conn *nft.Conn) error { return d.add(conn) }); err != nil {
			return Drops{}, err
		}
	}
	return d, nil
}

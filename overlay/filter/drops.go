package filter

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Drops counts the packets to the tunnel that the rules have dropped. The numbers begin at 0 whenever the
// rules are written.
type Drops struct {
	OfUnknownSources uint64 // dropped by the source filter
	OfPods           uint64
	OfClients        uint64 // from Untranslated clients, dropped before they enter an encrypted tunnel

	// Sources has the senders that the source filter has dropped in the last minute and that are still not nodes:
	// up to 64 of each family, sorted.
	Sources []netip.Addr
	// Untranslated likewise has the routed clients that [Config].Clients still excludes from SNAT to the tunnel address.
	Untranslated []netip.Addr
}

// Drops reads the counters from the kernel. They are 0 without the rules.
func (f *Backend) Drops() (Drops, error) {
	var d Drops
	err := f.keeper.Do(func(conn *nft.Conn) (err error) {
		d, err = readDrops(conn)
		return err
	})

	d.Sources = slices.DeleteFunc(d.Sources, func(a netip.Addr) bool { return f.config.admitAll || f.cluster.IsNode(a) })
	clients := f.clients()
	d.Untranslated = slices.DeleteFunc(d.Untranslated, func(a netip.Addr) bool {
		return !f.translates || nft.Covers(clients, a)
	})
	return d, err
}

// CheckKernel returns the reason why the kernel refuses the rules, or nil. It does not change the namespace,
// but the kernel may load modules.
func (f *Backend) CheckKernel() error { return f.open(f.layout(), (*table).Try) }

// Tracked returns the reason why conntrack sees tunnel packets, or "" if it does not. See [Tracking].
func (f *Backend) Tracked() string {
	facts := f.host.facts()
	return cmp.Or(facts.Arriving, facts.Leaving)
}

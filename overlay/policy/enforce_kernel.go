package policy

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// Cleanup removes the tables of c.Network in c.NetNS, which ends all isolation. A missing table is not an error. The
// netfilter options of c.Bridge stay on, because kube-proxy needs them too.
func Cleanup(ctx context.Context, c Config) error {
	if err := newKernel(c).Delete(ctx, c.table(), layout{}); !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// kernel is the [reconcile.Store] that reads and writes the nftables tables.
type kernel struct {
	Config
	desired   func() *Rules
	report    func(layout, error)   // after each read, and around each write
	afterRead func(context.Context) // may change the desired rules
	foundIPVS func(ipvsMode)        // after each read; may change them too

	inetTable, bridgeTable *nft.Keeper
	tableChanged           atomic.Bool // the next Observe was triggered by a change to the table

	mu             sync.Mutex
	epoch          uint64   // of the last write
	bridgeFiltered bool     // at the last read or write, the bridge needed its netfilter options and had them
	hooked         bool     // at the last read or write, packets passed the rules
	ipvs           ipvsMode // at the last read

	newlyHooked chan struct{} // of capacity 1; see [kernel.noteHooks]

	isolatedPorts isolatedPorts
	located       *Rules             // the rules for which isolatedPorts was found; nil forces a full lookup
	portSets      map[string]nft.Set // last read or written
	noPortTable   bool               // the kernel refuses the bridge-family table

	ends       []nl.FarEnd // the pod's end of each link, as of located
	endsReadAt time.Time   // when all of them were last read

	totals totals
}

var _ reconcile.Store[string, layout] = (*kernel)(nil)

func newKernel(c Config) *kernel {
	return &kernel{
		Config:      c,
		newlyHooked: make(chan struct{}, 1),
		inetTable:   nft.NewKeeper(c.NetNS, familyINet, c.table()),
		bridgeTable: nft.NewKeeper(c.NetNS, familyBridge, c.table()),
	}
}

// Observe implements [reconcile.Store].
func (k *kernel) Observe(ctx context.Context) (map[string]layout, error) {
	var have layout
	var ipvs ipvsMode
	rules := k.desired()
	err := k.withTable(func(w *nft.Conn) (err error) {
		k.ipvs = k.findIPVS()
		ipvs = k.ipvs

		have.Table, err = w.Read()
		k.noteHooks(have.Table)
		have.epoch = k.epoch
		have.bypassed = have.filtersBridge() && !k.bridgeCallsRules()
		have.portsDrifted = !k.observePorts(ctx, have.Sets, rules)
		have.portsIntact = !have.portsDrifted || k.hasPorts(k.isolatedPorts)
		have.portsWritten = k.isolatedPorts
		k.bridgeFiltered = have.filtersBridge() && !have.bypassed
		return err
	})
	if err == nil {
		k.foundIPVS(ipvs)
	}
	k.afterRead(ctx)
	k.report(have, err)

	if have.Chains == nil {
		return nil, err
	}
	return map[string]layout{k.table(): have}, err
}

// Apply implements [reconcile.Store]. Without br_netfilter it fails, but writes the rules for routed packets.
func (k *kernel) Apply(ctx context.Context, _ string, want layout, observed *layout) error {
	var have layout
	if observed != nil {
		have = *observed
	}
	k.report(layout{revision: have.revision, bypassed: have.bypassed}, nil) // the content is unknown during the write

	err := k.withTable(func(w *nft.Conn) error {
		// Searching conntrack can take longer than all the rest, and the new pod waits for both.
		defer k.startFlush(want.reusedIPs.after(k.epoch))()

		var portsErr, bridgeErr error
		if observed == nil || have.portsDrifted || want.epoch != k.epoch || !sameIsolation(k.located, want.rules) {
			// The ports come first: until the update below, the table of an older version still closes the whole bridge.
			portsErr = k.isolatePorts(ctx, want.rules, want.changedIPs.after(k.epoch))
		}

		sets := k.isolatedPorts.sets()
		err := k.write(w, withSets(have.Table, k.portSets), &want, sets)
		if err != nil {
			return err
		}

		if want.filtersBridge() {
			bridgeErr = k.makeBridgeCallRules()
		}

		have = want
		have.bypassed = bridgeErr != nil
		k.epoch = want.epoch
		k.portSets = sets
		k.noteHooks(have.Table)
		k.bridgeFiltered = have.filtersBridge() && !have.bypassed
		return errors.Join(bridgeErr, portsErr)
	})

	k.report(have, err)
	return err
}

func sameIsolation(a, b *Rules) bool {
	return a != nil && maps.Equal(a.isolated[ingress], b.isolated[ingress]) &&
		maps.Equal(a.isolated[egress], b.isolated[egress])
}

// withSets returns a copy of a table in which the given sets replace the existing ones of the same name.
func withSets(r nft.Table, sets map[string]nft.Set) nft.Table {
	r.Sets = maps.Clone(r.Sets)
	for name, keys := range sets {
		if _, exists := r.Sets[name]; exists {
			r.Sets[name] = keys
		}
	}
	return r
}

// Delete implements [reconcile.Store].
func (k *kernel) Delete(context.Context, string, layout) error {
	return k.withTable(func(w *nft.Conn) error {
		if err := w.Remove(); err != nil {
			return err
		}
		return k.bridgeTable.Do((*nft.Conn).Remove)
	})
}

// startFlush runs flushConntrack in the background, in the namespace of the calling thread.
func (k *kernel) startFlush(reused epochs) (await func()) {
	var flushing sync.WaitGroup
	if len(reused) == 0 {
		return flushing.Wait
	}

	ns, err := netns.Current()
	flushing.Go(func() {
		if err == nil {
			err = ns.Call(func() error { return flushConntrack(reused) })
			_ = ns.Close()
		}
		if err != nil {
			k.Log.Warn("a pod may receive replies for the previous owner of its address", "error", err)
		}
	})
	return flushing.Wait
}

// flushConntrack deletes the conntrack entries of connections that the previous owners of reused IPs opened. Their
// replies would otherwise reach the new owner if it may connect to the same server. The rules handle all other packets
// correctly without a flush.
func flushConntrack(reused epochs) error {
	var filters []conntrack.Filter
	for a := range reused {
		filters = append(filters, conntrack.Filter{Src: a})
	}
	return conntrack.Flush(nil, filters...)
}

// CheckKernel returns an error if the kernel refuses the rules of a sample cluster. It does not change anything,
// but the kernel may load modules.
func CheckKernel() error {
	pod := Pod{
		Node: "sample", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")},
	}
	allow := &Isolation{Allow: []Rule{
		{Peers: []Peer{{}}, Ports: []Port{{Protocol: TCP, Number: 80, End: 90}}},
		{Peers: []Peer{{Block: &Block{Prefix: netip.MustParsePrefix("198.51.100.0/24")}}}},
	}}
	rules := Compile(pod.Node, Cluster{Pods: []Pod{pod}, Policies: []Policy{{Ingress: allow, Egress: allow}}})

	k := newKernel(Config{Network: "_trial", Bridge: "sample"})
	table := layout{lacks: lacksCounters}.next(rules, k.Config).Table // the rules do not depend on counters
	if err := k.withTable(func(w *nft.Conn) error { return w.Try(table) }); err != nil {
		err = fmt.Errorf("the kernel refuses the rules for NetworkPolicies: %w", err)
		return newProblem(codes.PolicyKernelUnsupported, "", err, "they need Linux 5.10 with nf_tables and nft_ct")
	}
	return nil
}

// checkBridges returns an error if the kernel cannot pass bridged packets to the rules, which needs br_netfilter.
// It does not change anything.
func checkBridges() error {
	c, err := nl.Open()
	if err != nil {
		return err
	}
	defer c.Close()

	if _, err := c.Sysctl("net/bridge/bridge-nf-call-iptables"); err != nil {
		return fmt.Errorf("policies cannot be enforced between the pods of this node: %w; "+
			"load the module br_netfilter, or route to the pods instead of bridging them", err)
	}
	return nil
}

// bridgeCallsRules reports whether bridged packets between pods traverse the inet table. It is also true if the bridge
// does not exist, because there are no such packets then.
func (k *kernel) bridgeCallsRules() bool {
	state, err := nl.ReadBridgeNetfilter(k.Bridge)
	return errors.Is(err, nl.ErrNotFound) || (state.Loaded && state.Enabled)
}

func (k *kernel) makeBridgeCallRules() error {
	if k.bridgeCallsRules() {
		return nil
	}

	if err := nl.EnableBridgeNetfilter(k.Bridge); err != nil {
		return fmt.Errorf("policies may not be enforced between the pods of this node: %w", err)
	}
	return checkBridges()
}

// moduleInterval is how often watchLinks looks for br_netfilter, whose removal causes no event.
const moduleInterval = 6 * time.Second

// watchLinks calls changed when bridged packets no longer pass the rules, or IPVS comes or goes, until ctx ends.
func (k *kernel) watchLinks(ctx context.Context, changed func()) error {
	check := func([]nl.Event) {
		intact := true
		_ = k.withTable(func(*nft.Conn) error { // the next observation reports the error
			bridgeIntact := !k.bridgeFiltered || k.bridgeCallsRules()
			intact = bridgeIntact && k.findIPVS() == k.ipvs
			return nil
		})
		if !intact {
			changed()
		}
	}

	var watching sync.WaitGroup
	defer watching.Wait()
	watching.Go(func() { // if this fails, the loop below still finds changed options
		_ = netns.Within(k.NetNS, func() error { return nl.Watch(ctx, nil, []nl.EventKind{nl.LinkEvent}, check) })
	})

	for wait.Tick(ctx, moduleInterval) {
		check(nil)
	}
	return nil
}

// watch calls changed when it starts, and whenever another program changes the tables or the bridge, until ctx ends.
// It also deletes revoked flows, and reverses picked-up connections.
func (k *kernel) watch(ctx context.Context, changed func()) error {
	tableChanged := func() {
		k.tableChanged.Store(true)
		changed()
	}
	return wait.Together(ctx, k.watchRevoked, k.watchPickUps,
		func(ctx context.Context) error { return k.inetTable.Watch(ctx, tableChanged) },
		func(ctx context.Context) error { return k.bridgeTable.Watch(ctx, tableChanged) },
		func(ctx context.Context) error { return k.watchLinks(ctx, changed) })
}

// withTable calls do with a connection to the inet table, in the table's network namespace and with k.mu held.
func (k *kernel) withTable(do func(*nft.Conn) error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.inetTable.Do(do)
}

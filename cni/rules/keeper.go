package rules

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// Config configures a [Keeper]. Network and Dir are required.
type Config struct {
	Network string // the name in the conflist
	Dir     string // the plugins' "rulesDir"; it must not be shared with another network namespace
	Bridge  string // the bridge that the containers are attached to; empty: none
	NetNS   string // path of the node's network namespace; default: the namespace of the process
}

// A Keeper keeps the rules of one network. Its methods are safe for concurrent use.
type Keeper struct {
	config Config
	target opaque.Table[string, state]
	tables map[string]*nft.Keeper // used only for watching: package nat opens its own connections

	servicesSeen, servicesWritten atomic.Uint64 // see state.services
}

// state is the desired or observed state of a table.
type state struct {
	faults nat.Faults // the differences between the table and the containers

	// services counts the changes to the Service IPs that host ports must skip. Each one is a new desired state, because
	// as drift it would raise alerts and be repaired with a back-off.
	services uint64
}

func (s state) String() string { return cmp.Or(s.faults.Text, "healthy") }

func tables() []string { return []string{nat.PortsTable, nat.MasqueradeTable, nat.MACsTable} }

// NewKeeper checks the configuration and returns a keeper. It does no I/O.
func NewKeeper(c Config) (*Keeper, error) {
	switch {
	case c.Network == "":
		return nil, &cni.FieldError{Key: "network", Value: c.Network, Reason: "is empty", Fix: "use the name in the conflist"}
	case !path.IsAbs(c.Dir):
		return nil, &cni.FieldError{
			Key: "dir", Value: c.Dir, Reason: "is not an absolute path", Fix: `use the key "rulesDir" of the plugins`,
		}
	}

	k := &Keeper{config: c, tables: map[string]*nft.Keeper{}}
	k.target = reconcile.NewTable("rules of plugins", store{k}, reconcile.TableOptions[string, state]{
		Expected: func(_, observed state) bool { return !observed.faults.Damaged },
		Format:   func(table string, s state) string { return table + ": " + s.String() },
	})

	wanted := map[string]state{}
	for _, table := range tables() {
		wanted[table] = state{}
		k.tables[table] = nat.NewKeeper(c.NetNS, table)
	}
	k.target.Replace(wanted)
	return k, nil
}

// Target returns the target for the engine. It has a key for each table.
func (k *Keeper) Target() reconcile.Target { return k.target }

// Watch calls trigger, usually [reconcile.Engine.Trigger], when a table or the bridge changes, and when an interface
// disappears, so that the ports of a dead container become free. It returns nil when ctx ends.
func (k *Keeper) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	changed := func() { trigger(k.target) }
	loops := []func(context.Context) error{
		k.watchRecords,
		func(ctx context.Context) error { return k.watchLinks(ctx, changed) },
	}
	for _, table := range k.tables {
		loops = append(loops, func(ctx context.Context) error { return table.Watch(ctx, changed) })
	}

	if err := wait.Together(ctx, loops...); err != nil {
		return fmt.Errorf("watch the rules of plugins: %w", err)
	}
	return nil
}

// watchLinks reports deleted links, and changes to the bridge and to Service IPs. It ignores new container interfaces,
// because their plugins write the rules themselves.
func (k *Keeper) watchLinks(ctx context.Context, changed func()) error {
	err := k.onNode(func(n node) error {
		return nl.Watch(ctx, nil, []nl.EventKind{nl.LinkEvent, nl.AddrEvent}, func(events []nl.Event) {
			bridge, _ := n.Link(n.Bridge) // either may not exist
			ipvs, _ := n.Link(nat.IPVSLink)
			if ipvs.Index != 0 && slices.ContainsFunc(events, func(e nl.Event) bool { return e.Link == ipvs.Index }) {
				k.target.Set(nat.PortsTable, state{services: k.servicesSeen.Add(1)})
			}

			matters := func(e nl.Event) bool {
				linkDeleted := e.Kind == nl.LinkEvent && e.Gone
				mayBeExternalIP := e.Kind == nl.AddrEvent && ipvs.Index != 0 && e.Link != ipvs.Index
				return e.Kind == nl.Overflow || linkDeleted || mayBeExternalIP || e.Link == bridge.Index
			}
			if slices.ContainsFunc(events, matters) {
				changed()
			}
		})
	})
	if errors.Is(err, errors.ErrUnsupported) { // another platform, which the engine reports
		<-ctx.Done()
		return nil
	}
	return err
}

// recordInterval is how often we poll the records directory.
const recordInterval = 200 * time.Millisecond

// watchRecords notifies the table watchers whenever a plugin changes the records, until ctx ends. Otherwise they would
// miss a table that a plugin creates and a flush removes between two polls.
func (k *Keeper) watchRecords(ctx context.Context) error {
	var last time.Time
	for wait.Tick(ctx, recordInterval) {
		if dir, err := os.Stat(k.config.Dir); err == nil && !dir.ModTime().Equal(last) {
			last = dir.ModTime()
			for _, table := range k.tables {
				table.Wrote()
			}
		}
	}
	return nil
}

// Cleanup removes the rules and the records of the network, whether its containers still run or not.
// It also removes the tables that are empty then, except the table of host ports, which portmap.Cleanup removes after
// the bridge. Missing rules are not an error. The engine must not run.
func (k *Keeper) Cleanup(ctx context.Context) error {
	var errs []error
	for _, table := range tables() {
		errs = append(errs, k.changeTable(ctx, table, func(t pluginTable, _ node) error {
			if err := t.GC(k.config.Network); err != nil || table == nat.PortsTable {
				return err
			}
			return t.RetireUnused()
		}))
	}

	// The directory stays if it is not empty (fs.ErrExist), because other networks may use it.
	if err := os.Remove(k.config.Dir); err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fs.ErrExist) {
		errs = append(errs, err)
	}

	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("remove the rules of plugins: %w", err)
	}
	return nil
}

// CheckKernel returns an error for each table of the plugins that the kernel refuses, joined.
// It does not change the namespace of the calling thread, but the kernel may load modules.
func CheckKernel() (err error) {
	uses := map[string]string{nat.PortsTable: "hostPort", nat.MasqueradeTable: "ipMasq", nat.MACsTable: "macspoofchk"}
	for _, table := range tables() {
		if refused := open(table, pluginTable.Try); refused != nil {
			err = errors.Join(err, fmt.Errorf("%s cannot work: %w", uses[table], refused))
		}
	}
	return err
}

// store reads and changes the tables.
type store struct{ keeper *Keeper }

// Observe implements [reconcile.Store]. It confirms a fault while holding the node's lock, because a plugin
// may be in the middle of a change.
func (s store) Observe(ctx context.Context) (map[string]state, error) {
	found := map[string]state{}
	err := s.keeper.onNode(func(n node) error {
		err := n.findFaults(ctx, found)
		if err != nil || !slices.ContainsFunc(tables(), func(table string) bool { return found[table].faults.Text != "" }) {
			return err
		}

		unlock, err := n.Lock(ctx)
		if err != nil {
			return err
		}
		defer unlock()

		return n.findFaults(nl.WithView(ctx, nil), found) // without the snapshot
	})

	found[nat.PortsTable] = state{faults: found[nat.PortsTable].faults, services: s.keeper.servicesWritten.Load()}
	return found, err
}

// Apply implements [reconcile.Store].
func (s store) Apply(ctx context.Context, table string, want state, _ *state) error {
	defer s.keeper.tables[table].Wrote()
	err := s.keeper.changeTable(ctx, table, func(t pluginTable, n node) error {
		links, err := n.Links()
		if err != nil {
			return err
		}
		return t.Repair(n.hostState(links))
	})

	if err == nil && table == nat.PortsTable {
		s.keeper.servicesWritten.Store(want.services)
	}
	return err
}

// Delete implements [reconcile.Store]. The keys are always desired.
func (store) Delete(context.Context, string, state) error { return nil }

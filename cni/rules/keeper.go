package rules

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/reconcile"
)

// Config configures a [Keeper]. Network and Dir are required.
type Config struct {
	Network string // the name in the conflist
	Dir     string // the key "rulesDir" of the plugins; it must not serve another network namespace
	Bridge  string // that joins the containers; empty: none
	NetNS   string // path of the node's network namespace; default: the namespace of the process
}

// A Keeper keeps the rules of one network. Its methods are safe for concurrent use.
type Keeper struct {
	config Config
	target *reconcile.Table[string, faults]

	mu       sync.Mutex
	watchers map[string]*nft.Watcher // by table; nil unless Watch runs
}

// faults describes the differences between a table and the containers.
type faults string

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
	k := &Keeper{config: c}
	k.target = reconcile.NewTable("rules of plugins", store{k}, reconcile.TableOptions[string, faults]{
		Format: func(table string, f faults) string { return table + ": " + cmp.Or(string(f), "in order") },
	})
	wanted := map[string]faults{}
	for _, table := range tables() {
		wanted[table] = ""
	}
	k.target.Replace(wanted)
	return k, nil
}

// Target returns the target for the engine. It has a key for each table. Trigger it also when an interface disappears,
// so that the ports of a dead container become free before the next resync.
func (k *Keeper) Target() reconcile.Target { return k.target }

// Watch calls trigger, usually [reconcile.Engine.Trigger], when a table changes. It returns nil when ctx ends.
func (k *Keeper) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	watchers := map[string]*nft.Watcher{}
	err := k.inside(func() error {
		for _, table := range tables() {
			w, err := nat.Watch(table)
			if err != nil {
				return err
			}
			watchers[table] = w
		}
		return nil
	})
	for _, w := range watchers {
		defer w.Close()
	}
	if orWithout(err) != nil {
		return fmt.Errorf("watch the rules of plugins: %w", err)
	}
	k.mu.Lock()
	k.watchers = watchers
	k.mu.Unlock()
	var watching sync.WaitGroup
	for _, w := range watchers {
		watching.Go(func() { w.Run(ctx, func() { trigger(k.target) }) })
	}
	k.watchRecords(ctx)
	watching.Wait()
	return nil
}

// recordInterval is the time between two looks at the directory of the records.
const recordInterval = 200 * time.Millisecond

// watchRecords tells the watchers of the plugins' writes, until ctx ends. They would miss a table that a plugin
// creates, and a flush removes, between two looks.
func (k *Keeper) watchRecords(ctx context.Context) {
	var last time.Time
	for {
		if dir, err := os.Stat(k.config.Dir); err == nil && !dir.ModTime().Equal(last) {
			last = dir.ModTime()
			for _, table := range tables() {
				k.wrote(table)
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(time.Now().Truncate(recordInterval).Add(recordInterval))): // together with the watchers
		}
	}
}

// Cleanup removes the rules and the records of the network, whether its containers still run or not.
// It also removes the tables that are empty then, except the table of host ports, which portmap.Cleanup removes after
// the bridge. Missing rules are not an error. The engine must not run.
func (k *Keeper) Cleanup(ctx context.Context) error {
	var errs []error
	for _, table := range tables() {
		errs = append(errs, k.change(ctx, table, func(t kept, _ node) error {
			if err := t.GC(k.config.Network); err != nil || table == nat.PortsTable {
				return err
			}
			return t.RetireUnused()
		}))
	}
	// other networks may use it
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
		if refused := open(table, kept.Try); refused != nil {
			err = errors.Join(err, fmt.Errorf("%s cannot work: %w", uses[table], refused))
		}
	}
	return err
}

// store reads and changes the tables.
type store struct{ k *Keeper }

// Observe implements [reconcile.Store]. It confirms a fault under the lock of the node, because a plugin
// may be at work.
func (s store) Observe(ctx context.Context) (map[string]faults, error) {
	found := map[string]faults{}
	err := s.k.onNode(func(n node) error {
		if err := n.survey(found); err != nil || !anyFault(found) {
			return err
		}
		unlock, err := n.Lock(ctx)
		if err != nil {
			return err
		}
		defer unlock()
		return n.survey(found)
	})
	return found, err
}

func anyFault(found map[string]faults) bool {
	for _, f := range found {
		if f != "" {
			return true
		}
	}
	return false
}

// Apply implements [reconcile.Store].
func (s store) Apply(ctx context.Context, table string, _ faults, _ *faults) error {
	defer s.k.wrote(table)
	return s.k.change(ctx, table, func(t kept, n node) error {
		host, err := n.evidence()
		if err != nil {
			return err
		}
		return t.Repair(host)
	})
}

// Delete implements [reconcile.Store]. The keys are always desired.
func (store) Delete(context.Context, string, faults) error { return nil }

func (k *Keeper) wrote(table string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if w := k.watchers[table]; w != nil {
		w.Wrote()
	}
}

// orWithout returns nil for the error of a kernel without nftables: it cannot have rules.
func orWithout(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

package flowtable

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// phase follows the phases of the backends, so that the flowtable does not delay their work.
const phase = 9

// Config describes the network of a [Keeper].
type Config struct {
	Network string              // as in the aliases of pod links; default "cnikit"
	Backend overlay.Description // of the backend that carries pod traffic
	NetNS   string              // path of the node's network namespace; default: the namespace of the process
	Log     *slog.Logger        // nil discards
}

func (c Config) withDefaults() (Config, error) {
	c.Network = cmp.Or(c.Network, "cnikit")
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	if reason := names.Identifier(c.Network); reason != "" {
		return c, fmt.Errorf("configure the flowtable: network %q %s; use the name in the conflist", c.Network, reason)
	}
	return c, nil
}

const tablePrefix = "cnikit_flowtable_"

func (c Config) table() string { return tablePrefix + c.Network }

// Status is the desired state of a [Keeper]. The engine reports whether the kernel has it.
type Status struct {
	// Unsupported is the reason why this kernel cannot offload connections, or nil. It matches [errors.ErrUnsupported].
	Unsupported error
	// Paused is the reason why the keeper has removed its flowtable for now, or "": the tunnel is changing, or another
	// program uses flowtables.
	Paused string

	Pods int // whose connections are offloaded
	// Omitted counts the other pods: those that a policy isolates, those beyond the kernel's limit of 255 links, those
	// without an IP in the node's Pod CIDRs, those with an egress limit, and those that share a MAC address on a bridge.
	Omitted int
}

// Findings returns a note if the connections of some or all pods are not offloaded. They still work.
func (s Status) Findings() reconcile.Findings {
	const notOffloaded = "connections are not offloaded: "
	note := func(code, message, fix string) reconcile.Findings {
		return reconcile.Findings{{Level: reconcile.Note, Code: code, Message: message, Fix: fix}}
	}

	switch {
	case s.Unsupported != nil:
		return note(codes.FlowtableUnsupported, notOffloaded+s.Unsupported.Error(), "")
	case s.Paused != "":
		return note(codes.FlowtablePaused, notOffloaded+s.Paused, "")
	case s.Omitted > 0:
		message := fmt.Sprintf("the flowtable serves %d of %d pods", s.Pods, s.Pods+s.Omitted)
		return note(codes.FlowtableOmitsPods, message,
			"see "+advice.RepoURL+"docs/run/configure.md#which-connections")
	}
	return nil
}

// A Keeper keeps the flowtable of one node. Its methods are safe for concurrent use. The flowtable stays when the
// program ends; [Cleanup] removes it.
type Keeper struct {
	config Config
	kernel *kernel
	table  opaque.Table[string, layout]

	updating sync.Mutex // orders the updates, and guards the next two fields
	network  *network   // nil before the first topology
	probed   bool

	mu     sync.Mutex
	wanted layout
	status Status
}

// New returns a keeper. It does not do I/O.
func New(c Config) (*Keeper, error) {
	c, err := c.withDefaults()
	if err != nil {
		return nil, err
	}

	k := &Keeper{config: c, kernel: newKernel(c)}
	k.kernel.wanted, k.kernel.refuse = k.layout, k.giveUp
	k.table = reconcile.NewTable("flowtable", k.kernel, reconcile.TableOptions[string, layout]{
		Phase: phase, Equal: layout.equal,
		Format: func(table string, l layout) string {
			if l.paused {
				return table + " is paused"
			}
			return fmt.Sprintf("%s with %d links", table, len(l.links))
		},
	})
	return k, nil
}

// Target returns the target for the engine. It does not have a desired state before [Keeper.SetTopology].
func (k *Keeper) Target() reconcile.Target { return k.table }

// SetTopology sets the nodes, and reads the links of the host if that changes the flowtable. After an error,
// [Keeper.Watch] reads them again. A topology without this node is ignored.
func (k *Keeper) SetTopology(t overlay.Topology) error {
	if t.Self == nil {
		return nil
	}

	n := networkOf(t, k.config.Backend)
	k.updating.Lock()
	same := k.network != nil && k.network.equal(n)
	k.network = &n
	k.updating.Unlock()

	if same {
		return nil
	}
	return k.update()
}

// Watch follows the pods and links of the host, and calls trigger, usually [reconcile.Engine.Trigger], when another
// program changes the table or the sysctls. It returns nil when ctx ends, or at once on a kernel without flowtables.
func (k *Keeper) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	k.updating.Lock()
	err := k.probe()
	k.updating.Unlock()
	if err != nil || k.Status().Unsupported != nil {
		return err
	}

	update := func() error {
		before := k.Status()
		err := k.update()
		if k.Status() != before { // an agent refreshes its status after a round, which an omitted pod does not cause
			trigger(k.table)
		}
		return err
	}
	return k.kernel.watch(ctx, update, func() { trigger(k.table) })
}

// Status returns the result of the last reading of the host.
func (k *Keeper) Status() Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.status
}

// Cleanup removes the flowtable of c.Network in c.NetNS, and restores the timeouts that it has set. Connections
// continue on the ordinary path. Without such a flowtable it does not change anything.
func Cleanup(ctx context.Context, c Config) error {
	c, err := c.withDefaults()
	if err != nil {
		return err
	}

	if err := newKernel(c).Delete(ctx, c.table(), layout{}); !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// update computes the desired state from the host's links.
func (k *Keeper) update() error {
	k.updating.Lock()
	defer k.updating.Unlock()

	if err := k.probe(); err != nil || k.network == nil || k.Status().Unsupported != nil {
		return err
	}

	h, err := k.kernel.readHost(*k.network)
	if err != nil {
		return fmt.Errorf("find the links for the flowtable: %w", err)
	}
	l, status := h.layout(*k.network)

	k.mu.Lock()
	defer k.mu.Unlock()
	if k.status.Unsupported == nil {
		k.wanted, k.status = l, status
		k.table.Replace(map[string]layout{k.config.table(): l})
	}
	return nil
}

// probe asks the kernel once whether it has flowtables.
func (k *Keeper) probe() error {
	if k.probed {
		return nil
	}

	err := k.kernel.probe()
	if errors.Is(err, errors.ErrUnsupported) {
		k.giveUp(err)
	} else if err != nil {
		return fmt.Errorf("try a flowtable: %w", err)
	}
	k.probed = true
	return nil
}

// giveUp records that the kernel cannot offload connections, and clears the desired state.
func (k *Keeper) giveUp(reason error) {
	reason = fmt.Errorf("a flowtable needs Linux 6.1 with CONFIG_NFT_FLOW_OFFLOAD and CONFIG_NFT_FIB_INET: %w", reason)

	k.mu.Lock()
	defer k.mu.Unlock()
	if k.status.Unsupported == nil {
		k.config.Log.Info("connections are not offloaded, and take the ordinary path", "reason", reason)
	}
	k.wanted, k.status = layout{}, Status{Unsupported: reason}
	k.table.Replace(nil)
}

func (k *Keeper) layout() layout {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.wanted
}

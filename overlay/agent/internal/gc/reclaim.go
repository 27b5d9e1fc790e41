package gc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// A Reclaimer frees the leases of dead pods when nobody has asked for a GC, so it must work without the runtime's list
// and without CAP_SYS_ADMIN. It therefore serves only our bridge and ptp plugins: each of their pods has a link on the
// host, which the kernel deletes with the pod.
//
// It sends no DEL, which would run other projects' plugins in the agent's container, and could not be kept apart from
// an ADD. The agent removes a dead pod's rules and records anyway, and a late DEL from the runtime does no harm.
type Reclaimer struct {
	Settings Settings
	Files    conflist.Settings
	Log      *slog.Logger

	deadSince map[lease]time.Time // when each lease was first found without a pod
}

// A lease is one allocation. A repeated ADD of the same container changes written.
type lease struct {
	ipam.Reservation
	written int64 // the file's mtime, in nanoseconds
}

// confirmation is how long a lease must stay without a pod, even if it looks old: the clock may have jumped in its ADD.
const confirmation = 2 * time.Second

// Run frees the leases of dead pods after each signal that a range is full, until ctx ends.
func (r *Reclaimer) Run(ctx context.Context, filled <-chan struct{}, faults *status.Faults) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-filled:
			r.reclaimUntilFree(ctx, faults)
		}
	}
}

// reclaimUntilFree returns when each range has a free IP. It polls, because no event shows that a lease is old enough.
func (r *Reclaimer) reclaimUntilFree(ctx context.Context, faults *status.Faults) {
	const part = "leases"
	const firstPause, longestPause = 3 * time.Second, 30 * time.Second
	defer faults.Advise(part, nil)

	r.deadSince = nil // a pod may have used the lease since the range was last full
	for pause := firstPause; r.Needed(ctx); pause = min(2*pause, longestPause) {
		freed, err := r.Reclaim(ctx)
		if ctx.Err() != nil {
			return
		}

		faults.Advise(part, text.Findings(codes.GCFailed, r.Files.Network, err))
		if freed > 0 {
			faults.Changed()
		}
		if r.confirming() {
			pause = firstPause
		}
		if !wait.Sleep(ctx, pause) {
			return
		}
	}
}

// Needed reports whether a range of the network is full, and the network allows a Reclaimer to work.
func (r *Reclaimer) Needed(ctx context.Context) bool {
	file, ok := r.readConflist()
	if !ok {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()
	return errors.Is(plugin.CheckFree(ctx, file.Text), ipam.ErrExhausted)
}

// readConflist returns the conflist that the runtime uses, if it is one for a Reclaimer.
func (r *Reclaimer) readConflist() (_ conflist.File, ok bool) {
	file, err := conflist.Read(r.Files.Path())
	if err != nil || file.Name != r.Files.Network || file.DisableGC {
		return file, false
	}

	first := conflist.KeysOf(file.Text)[0]
	return file, r.Files.IsBridgeOrPTP(first.Type) && first.LeaseDir(file.Name) != ""
}

// Reclaim frees the leases that earlier calls have also found without a pod, and returns their number.
func (r *Reclaimer) Reclaim(ctx context.Context) (freed int, _ error) {
	earlier := r.deadSince
	r.deadSince = map[lease]time.Time{}

	file, ok := r.readConflist()
	if !ok {
		return 0, nil
	}
	dead, err := r.findDead(ctx, file)
	if err != nil {
		return 0, fmt.Errorf("the leases of dead pods are not freed: %w", err)
	}

	var due []lease
	for _, l := range dead {
		since, known := earlier[l]
		if !known {
			since = time.Now()
		}
		r.deadSince[l] = since

		age := max(time.Since(time.Unix(0, l.written)), time.Since(since)) // the clock may have been set back
		if time.Since(since) >= confirmation && age >= r.Settings.Grace {
			due = append(due, l)
		}
	}
	if len(due) == 0 {
		return 0, nil
	}

	if freed, err = r.release(ctx, file, due); err != nil {
		return freed, fmt.Errorf("free the leases of dead pods: %w", err)
	}
	return freed, nil
}

// confirming reports whether the last call of Reclaim has found dead pods that a further call must confirm.
func (r *Reclaimer) confirming() bool {
	for _, since := range r.deadSince {
		if time.Since(since) < confirmation {
			return true
		}
	}
	return false
}

// readLeases returns the leases of a conflist's first plugin.
func readLeases(ctx context.Context, file conflist.File) (all []lease, _ error) {
	dataDir := conflist.KeysOf(file.Text)[0].LeaseDir(file.Name)
	reservations, err := host.Leases(ctx, dataDir, file.Name)
	for _, r := range reservations {
		if l, exists := leaseOf(filepath.Join(dataDir, file.Name), r); exists {
			all = append(all, l)
		}
	}

	slices.SortFunc(all, func(a, b lease) int { return a.Address.Compare(b.Address) })
	return all, err
}

func leaseOf(dir string, r ipam.Reservation) (_ lease, exists bool) {
	info, err := os.Lstat(filepath.Join(dir, r.Address.String()))
	if err != nil {
		return lease{}, false
	}
	return lease{r, info.ModTime().UnixNano()}, true
}

// release frees the leases that no ADD has renewed. It holds their lock, so a later ADD gets new ones.
func (r *Reclaimer) release(ctx context.Context, file conflist.File, leases []lease) (freed int, _ error) {
	var list struct{ Plugins [1]plugin.Config }
	if err := json.Unmarshal(file.Text, &list); err != nil {
		return 0, err
	}
	store, err := list.Plugins[0].Store(file.Name) // with the network's quarantine
	if err != nil {
		return 0, err
	}

	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()

	first := conflist.KeysOf(file.Text)[0]
	dir := filepath.Join(first.LeaseDir(file.Name), file.Name)
	renewed := func(l lease) bool {
		current, _ := leaseOf(dir, l.Reservation)
		return current != l
	}

	err = store.Update(ctx, func(tx ipam.Tx) error {
		leases = slices.DeleteFunc(leases, renewed)
		if err := flushConntrack(first, leases); err != nil {
			r.Log.Warn("the conntrack entries of dead pods remain until they time out", "error", err)
		}

		for _, l := range leases {
			if err := tx.Release(l.Address, l.Owner); err != nil {
				return err
			}

			freed++
			r.Log.Info("lease of a dead pod freed", "address", l.Address, "container", l.Owner.ContainerID)
		}
		return nil
	})
	return freed, err
}

// flushConntrack keeps the next pods with the IPs of these leases from inheriting the dead pods' connections. A flush
// matches by address alone, so it spares an isolated network, which may have the IPs of another one, and an IP that a
// pod uses without holding its lease.
func flushConntrack(main conflist.Keys, leases []lease) error {
	if !main.Tracked() {
		return nil
	}

	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()

	holderOf, err := node.Holders(netif.Reach{Bridge: main.Bridge, Routed: true})
	if err != nil {
		return err
	}

	var unused []netip.Addr
	for _, l := range leases {
		if holder, err := holderOf(l.Address); err == nil && holder.Index == 0 {
			unused = append(unused, l.Address)
		}
	}
	return nat.DeleteFlowsOf(unused...)
}

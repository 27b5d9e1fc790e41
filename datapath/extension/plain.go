package extension

// A plain host, such as Cilium, applies an extension's policy only to an error from Prepare. Any other failure fails
// the load, and so keeps a pod from starting, even with BestEffort. This file moves such failures into Prepare.

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// checkPlainLoad returns an error if a plain host is already known to be unable to load the answer.
func (s *service) checkPlainLoad(r *Request, a Answer) error {
	for _, h := range a.Hooks {
		if err := r.checkPlainHook(h); err != nil {
			return err
		}
	}
	return s.failures.recent(loadKey(r.Context.Kind, a.Hooks))
}

// checkPlain refuses an answer whose meaning would change on a host that ignores our additions to Cilium's protocol.
func (a Answer) checkPlain() error {
	const fix = "the host supports only Cilium's protocol: check Request.Plain"
	if len(a.Requires) > 0 {
		return errors.New("the answer has Requires, and " + fix)
	}

	for i, h := range a.Hooks {
		if h.Kind == datapath.Observer || len(h.Proceed) > 0 || h.AfterTermination {
			return fmt.Errorf("a hook at %q is an observer or has Proceed or AfterTermination, and %s", h.Entrypoint, fix)
		}
		if slices.ContainsFunc(a.Hooks[:i], func(other Hook) bool {
			return other.Entrypoint == h.Entrypoint && other.Kind == h.Kind
		}) {
			return fmt.Errorf("%q has two %v hooks, and %s", h.Entrypoint, h.Kind, fix)
		}
	}
	return nil
}

// checkPlainHook applies the checks of Cilium's loader.
func (r *Request) checkPlainHook(h Hook) error {
	usable := slices.DeleteFunc(sortedKeys(r.Programs), r.isTailCalled)
	switch {
	case r.Programs[h.Entrypoint] == nil:
		return fmt.Errorf("the host's %s collection has no entrypoint %q: use one of %v",
			r.Context.Kind, h.Entrypoint, usable)
	case r.isTailCalled(h.Entrypoint):
		return fmt.Errorf("the host cannot hook %q, because it runs as a tail call: use one of %v", h.Entrypoint, usable)
	case h.Kind != datapath.Pre && h.Kind != datapath.Post:
		return fmt.Errorf("a hook at %q has no valid Kind: use datapath.Pre or datapath.Post", h.Entrypoint)
	}
	return nil
}

func (r *Request) isTailCalled(program string) bool {
	return wire.IsTailCalled(program, r.Programs[program].SectionName)
}

// Prepare repeats a failure for a time that doubles between these limits. The first must outlast Cilium's next attempt,
// and is also how long a passing error blocks pods with Always.
const minHold, maxHold = 5 * time.Second, 5 * time.Minute

// loadFailures remembers which hooks have failed to load.
type loadFailures struct {
	mu    sync.Mutex
	byKey map[string]loadFailure
}

type loadFailure struct {
	err   error
	hold  time.Duration
	until time.Time
}

// loadKey identifies the loads that are likely to fail together. It ignores constants, which may differ for each pod.
func loadKey(kind Kind, hooks []Hook) string {
	var parts []string
	for _, h := range hooks {
		parts = append(parts, fmt.Sprintln(h.Entrypoint, h.Kind, h.Program))
	}

	slices.Sort(parts) // an extension may iterate over Request.Programs
	return digest(kind, parts)
}

// note records the result of a load. It excuses one that the host seems to have abandoned, but not two in a row,
// because an extension that hangs or lacks the host's bpffs looks the same.
func (f *loadFailures) note(key string, err error, abandoned bool) (excused bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	last, failedBefore := f.byKey[key]
	switch {
	case err == nil:
		delete(f.byKey, key)
	case abandoned && !failedBefore:
		f.byKey[key] = loadFailure{}
		return true
	case !time.Now().Before(last.until): // concurrent loads count once
		hold := min(max(2*last.hold, minHold), maxHold)
		f.byKey[key] = loadFailure{err: err, hold: hold, until: time.Now().Add(hold)}
	}
	return false
}

// recent returns the last failure, until it is time to try again.
func (f *loadFailures) recent(key string) error {
	f.mu.Lock()
	defer f.mu.Unlock()

	if last := f.byKey[key]; time.Now().Before(last.until) {
		return fmt.Errorf("the hooks are withheld for %v after they failed to load: %w", last.hold, last.err)
	}
	return nil
}

// isAbandoned reports whether the host has canceled the call, or removed a slot's program or directory.
func isAbandoned(ctx context.Context, w *wire.InstrumentRequest) bool {
	return ctx.Err() != nil || slices.ContainsFunc(w.Hooks, func(slot *wire.Slot) bool {
		target, openErr := ebpf.NewProgramFromID(ebpf.ProgramID(slot.AttachTarget.GetProgramId()))
		_ = target.Close()

		_, statErr := os.Stat(filepath.Dir(slot.PinPath))
		return errors.Is(openErr, fs.ErrNotExist) || errors.Is(statErr, fs.ErrNotExist)
	})
}

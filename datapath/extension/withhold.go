package extension

// After a load has failed on a plain host, Prepare repeats the error for a while, so that the host's next attempt
// follows the extension's policy. With BestEffort, the place then runs without hooks until the host reloads it. So a
// failure is held for as few places as possible:
//
//   - It is held for its own place: the pod or the device.
//   - It is held for all places once two have failed with no success in between, because then the release is likely
//     at fault. A place that has already failed while others worked does not count.
//   - A load that the host gave up says nothing about other places, and is excused once for its own.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// A hold doubles between these limits. The first is also how long a passing error blocks a pod with Always.
const minHold, maxHold = 5 * time.Second, 5 * time.Minute

// A hold repeats an error until it is time to try again.
type hold struct {
	err    error
	length time.Duration
	until  time.Time
}

func (h hold) active() bool { return time.Now().Before(h.until) }

// stale reports whether the next failure would be a new one, and not the host's next attempt.
func (h hold) stale() bool { return time.Since(h.until) > maxHold }

func (h hold) extended(err error) hold {
	if h.active() { // concurrent loads count once
		return h
	}
	length := min(max(2*h.length, minHold), maxHold)
	return hold{err: err, length: length, until: time.Now().Add(length)}
}

// holds are the failures of one set of hooks.
type holds struct {
	places map[string]hold // by [Context.place]; without an error, the place has used up its excuse
	all    hold
	first  string // the first place that has failed since the last success
}

// fail records a failure that may affect other places too.
func (h *holds) fail(place string, err error) {
	isNew := h.places[place].err == nil
	h.places[place] = h.places[place].extended(err)
	if isNew {
		h.first = cmp.Or(h.first, place)
	}

	isSecond := isNew && place != h.first
	if isSecond || h.all.err != nil {
		h.all = h.all.extended(err)
	}
}

// loadFailures remembers which hooks have failed to load.
type loadFailures struct {
	mu    sync.Mutex
	byKey map[string]*holds // by loadKey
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

// note records the result of a load.
func (f *loadFailures) note(key, place string, err error, givenUp bool) (excused bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.forgetStale()
	h := cmp.Or(f.byKey[key], &holds{places: map[string]hold{}})
	f.byKey[key] = h

	switch own, known := h.places[place]; {
	case err == nil:
		delete(h.places, place)
		h.all, h.first = hold{}, ""
	case !givenUp:
		h.fail(place, err)
	case known:
		h.places[place] = own.extended(err)
	default:
		h.places[place] = hold{until: time.Now()}
		return true
	}
	return false
}

// forgetStale bounds the memory, because no call tells that a pod is gone.
func (f *loadFailures) forgetStale() {
	for key, h := range f.byKey {
		maps.DeleteFunc(h.places, func(_ string, own hold) bool { return own.stale() })
		if len(h.places) == 0 && h.all.stale() {
			delete(f.byKey, key)
		}
	}
}

// recent returns the failure that is held for a place, or nil.
func (f *loadFailures) recent(key, place string) error {
	f.mu.Lock()
	defer f.mu.Unlock()

	h := cmp.Or(f.byKey[key], &holds{})
	for _, held := range []hold{h.places[place], h.all} {
		if held.active() {
			return fmt.Errorf("the hooks are withheld for %v after they failed to load: %w", held.length, held.err)
		}
	}
	return nil
}

// isGivenUp reports whether a load failed because the host no longer wanted it, as when its pod is deleted. The host
// then cancels the call, or removes a slot's program or directory. An extension that hangs or lacks the host's bpffs
// sees the same, so the load must have been quick, and the bpffs must be visible.
func isGivenUp(ctx context.Context, w *wire.InstrumentRequest, took time.Duration) bool {
	return took < plainTimeout && slices.ContainsFunc(w.Hooks, func(slot *wire.Slot) bool {
		target, openErr := ebpf.NewProgramFromID(ebpf.ProgramID(slot.AttachTarget.GetProgramId()))
		_ = target.Close()

		// Cilium's path is PLUGIN/LOAD/hooks/SLOT, and it removes only LOAD.
		hooksDir := filepath.Dir(slot.PinPath)
		_, hooksErr := os.Stat(hooksDir)
		_, pluginErr := os.Stat(filepath.Join(hooksDir, "..", ".."))

		removed := errors.Is(openErr, fs.ErrNotExist) || errors.Is(hooksErr, fs.ErrNotExist)
		return pluginErr == nil && (removed || ctx.Err() != nil)
	})
}

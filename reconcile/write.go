package reconcile

import (
	"cmp"
	"context"
	"slices"
	"time"
)

// A Write is one operation of a batch, see [TableOptions].Batch.
type Write[K comparable, V any] struct {
	Op       Op
	Key      K
	Desired  V     // except for Remove
	Observed *V    // nil for Create
	Err      error // the result, which the batch function sets
}

// batchSize is the maximum number of writes in a batch. They share one timeout.
const batchSize = 1024

// write carries out changes until ctx ends or the time end has passed; a zero end never does. It returns the changes
// that it has not begun.
func (t *Table[K, V]) write(ctx context.Context, r *round, changes []change[K, V], end time.Time) []change[K, V] {
	size, do := batchSize, t.opts.Batch
	if do == nil {
		size, do = 1, t.writeOne
	} else if len(changes) > 0 && changes[0].op != Remove {
		size = cmp.Or(t.opts.BatchSize, size)
	}

	writes := make([]Write[K, V], 0, min(size, len(changes)))
	for len(changes) > 0 {
		if ctx.Err() != nil {
			t.work.needsObserve = true
			break
		}

		n := min(size, len(changes))
		batch := t.keepOutstanding(r, changes[:n])
		changes = changes[n:]
		if len(batch) == 0 {
			continue
		}

		writes = writes[:0]
		for _, c := range batch {
			writes = append(writes, Write[K, V]{Op: c.op, Key: c.key, Desired: c.desired, Observed: c.observed})
		}

		err := callStore(ctx, r.opts.Timeout, func(ctx context.Context) error { return do(ctx, writes) })
		now := time.Now()
		for i, w := range writes {
			if w.Err == nil {
				w.Err = err
			}
			if t.recordOutcome(ctx, r, batch[i], w.Err, now) {
				t.rememberWrite(r, w)
			}
		}

		if !end.IsZero() && now.After(end) {
			break
		}
	}
	return changes
}

// keepOutstanding returns the changes that are still wanted and do not wait for a back-off, with their current desired
// values. It overwrites its argument.
func (t *Table[K, V]) keepOutstanding(r *round, changes []change[K, V]) []change[K, V] {
	kept := changes[:0]
	for _, c := range changes {
		want, wanted := t.desiredValue(c.key)
		stillNeeded := wanted == (c.op != Remove)
		if stillNeeded && !t.inBackoff(r, c) {
			c.desired = want
			kept = append(kept, c)
		}
	}
	return kept
}

func (t *Table[K, V]) writeOne(ctx context.Context, writes []Write[K, V]) error {
	w := writes[0]
	if w.Op == Remove {
		return t.store.Delete(ctx, w.Key, *w.Observed)
	}
	return t.store.Apply(ctx, w.Key, w.Desired, w.Observed)
}

// rememberWrite counts a successful write and adds it to the remembered observation.
func (t *Table[K, V]) rememberWrite(r *round, w Write[K, V]) {
	if t.work.drifted[w.Key] {
		delete(t.work.drifted, w.Key)
		t.work.repaired++
		if !slices.Contains(r.Repaired, t.name) {
			r.Repaired = append(r.Repaired, t.name)
		}
	}

	if w.Op == Remove {
		delete(t.work.seen.vals, w.Key)
		t.forgetDeleted(w.Key)
		r.Deleted++
		return
	}
	t.work.seen.vals[w.Key] = w.Desired
	r.Applied++
}

package reconciletest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/cnikit/cnikit/reconcile"
)

// A Sample is the input of [CheckStore]: an absent key, and two values for it.
type Sample[K comparable, V any] struct {
	Key           K
	First, Second V
	Equal         func(desired, observed V) bool // default reflect.DeepEqual
}

// CheckStore checks that a store meets the contract of [reconcile.Store] and returns all violations, each with the name
// of its rule. It creates, changes and deletes only the sample's key, and checks that other keys stay. As
// under an engine, the context of each call ends when the call returns.
func CheckStore[K comparable, V any](ctx context.Context, s reconcile.Store[K, V], sample Sample[K, V]) error {
	if sample.Equal == nil {
		sample.Equal = func(a, b V) bool { return reflect.DeepEqual(a, b) }
	}

	c := &checker[K, V]{ctx: ctx, store: s, Sample: sample}
	others := slices.Collect(maps.Keys(c.checkAbsent("observe/absent")))

	c.delete("delete/absent is nil", c.First)
	c.apply("apply/creates", c.First, nil)
	c.apply("apply/is idempotent", c.First, &c.First)
	c.apply("apply/changes", c.Second, &c.First)
	c.apply("apply/changes an unobserved value", c.First, nil)
	c.checkMapIsCopy()

	c.delete("delete/removes a value that changed meanwhile", c.Second)
	c.apply("apply/creates again in spite of a stale observation", c.First, &c.First)
	c.delete("delete/removes", c.First)
	c.write("delete/needs no observation after Apply", c.First, nil)
	c.delete("delete/needs no observation after Apply", c.First)

	c.checkPresent(others)
	return errors.Join(c.errs...)
}

// checker calls a store with the sample's key, and collects the violations for CheckStore.
type checker[K comparable, V any] struct {
	Sample[K, V]
	ctx   context.Context
	store reconcile.Store[K, V]
	errs  []error
}

func (c *checker[K, V]) fail(rule, format string, args ...any) {
	c.errs = append(c.errs, fmt.Errorf("%s: %w", rule, fmt.Errorf(format, args...)))
}

func (c *checker[K, V]) checkNoError(rule string, err error) {
	if err != nil {
		c.fail(rule, "%w", err)
	}
}

func (c *checker[K, V]) call(fn func(context.Context) error) error {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	return fn(ctx)
}

func (c *checker[K, V]) write(rule string, want V, observed *V) {
	c.checkNoError(rule, c.call(func(ctx context.Context) error { return c.store.Apply(ctx, c.Key, want, observed) }))
}

func (c *checker[K, V]) apply(rule string, want V, observed *V) {
	c.write(rule, want, observed)
	got, there := c.observe(rule)[c.Key]
	switch {
	case !there:
		c.fail(rule, "%v is not observed", c.Key)
	case !c.Equal(want, got):
		c.fail(rule, "%v is observed as %v, not %v", c.Key, got, want)
	}
}

func (c *checker[K, V]) delete(rule string, observed V) {
	c.checkNoError(rule, c.call(func(ctx context.Context) error { return c.store.Delete(ctx, c.Key, observed) }))
	c.checkAbsent(rule)
}

// checkAbsent checks that the sample's key is absent, and returns the observation.
func (c *checker[K, V]) checkAbsent(rule string) map[K]V {
	vals := c.observe(rule)
	if got, there := vals[c.Key]; there {
		c.fail(rule, "%v is observed as %v, but should be absent", c.Key, got)
	}
	return vals
}

func (c *checker[K, V]) checkPresent(keys []K) {
	const rule = "other keys/stay"
	vals := c.observe(rule)
	for _, key := range keys {
		if _, there := vals[key]; !there && key != c.Key {
			c.fail(rule, "%v is no longer observed", key)
		}
	}
}

// partialTries limits how often a partial observation is repeated. Returning one doesn't violate the contract.
const partialTries = 10

func (c *checker[K, V]) observe(rule string) (vals map[K]V) {
	err := reconcile.ErrPartial
	for try := 0; try < partialTries && errors.Is(err, reconcile.ErrPartial); try++ {
		err = c.call(func(ctx context.Context) (err error) {
			vals, err = c.store.Observe(ctx)
			return err
		})
	}
	c.checkNoError(rule, err)
	return vals
}

// checkMapIsCopy checks that the caller may keep and change the map that Observe returned.
func (c *checker[K, V]) checkMapIsCopy() {
	const rule = "observe/returns a map of its own"
	vals := c.observe(rule)
	clear(vals)
	if _, there := c.observe(rule)[c.Key]; !there {
		c.fail(rule, "a change of the returned map changed the store")
	}
	if len(vals) > 0 {
		c.fail(rule, "the next observation changed the returned map")
	}
}

// Package reconcile keeps external state, such as kernel objects or files, equal to what your program wants. You say
// how to read and write one key, and it handles diffs, ordering, retries and drift.
//
// A [Store] reads the present state and changes one key at a time. A [Table] holds the desired state; callers change it
// with Set, Unset and Replace, from any goroutine. An [Engine] compares the two and applies the differences:
//
//	routes := reconcile.NewTable("routes", store, reconcile.TableOptions[netip.Prefix, Route]{
//		Phase: 1, After: []reconcile.Target{device},
//	})
//	engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{device, routes}})
//	…
//	go engine.Run(ctx)
//	device.Replace(wantedDevices)
//	routes.Replace(wantedRoutes)
//	routes.Set(prefix, route)
//
// The engine is level-triggered. It uses only the desired and the observed state, never the history of events,
// so a lost or duplicate event does no harm. A change of a table reconciles only the changed keys,
// by comparison with the remembered observation. [Engine.Trigger] and the periodic resync cause a full observation:
// the store is observed again and every key is compared.
//
// # Order
//
// A round applies (creates and changes) in ascending phase and then deletes in descending phase, so that a
// dependency is created first and deleted last. A target with After waits until the named targets have converged.
// It observes its store again after writes to these targets, because such a write may have changed it.
//
// While a target holds deletes back, deletes of lower phases wait too, because the held keys still need those objects.
// They also wait for a failed delete, until a retry succeeds or the delete has failed five times in a row:
// a key that always fails must not block all lower phases. Creates and changes never wait for deletes.
//
// # Slow tables
//
// A table writes for a quarter of a second in a round, and continues in the next one, which follows at once. One call
// of a store is never interrupted. While a table has creates or changes left, the order holds as far as it can:
//
//   - Earlier tables repair, create and change keys as usual. So does a later table that has converged before, but
//     it leaves out the keys that were changed in the same round as the slow table: they may depend on its keys.
//   - A later table that has never converged waits, and so does each table that names the slow one in After. Use After
//     if a key may depend on one that was set some time before it.
//   - All deletes wait. The slow table takes its own new changes and triggers when it has finished.
//
// Slow deletes delay only the deletes of lower phases. Deletes that wait for a slow table do not count as held, but
// [Engine.Wait] includes them.
//
// # Guarantees
//
//   - The engine writes only differences.
//   - Before a table's first Replace it deletes only the keys that you unset: the desired state may be incomplete.
//   - After a partial observation ([ErrPartial]) it only adds keys; it does not change or delete any.
//   - It does not delete a surprising share of a target's keys at once ([Options].MaxDeleteShare); the deletes are held
//     until a second full observation confirms them.
//   - A key that fails, or that another party keeps changing back, does not block other keys; it is retried with a
//     back-off of its own. A panic in a store counts as such a failure.
//   - A difference that comes from normal operation ([TableOptions].Expected) is no fight with another party, as long
//     as writes correct it.
//
// The package uses neither the kernel nor netlink, starts no goroutine, and imports only the standard library. It is
// not a workflow engine: operations on different keys must not depend on each other except through phases and After.
package reconcile

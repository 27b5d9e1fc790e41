// Package reconciletest helps you test code that uses [github.com/cnikit/cnikit/reconcile]. [CheckStore] checks that
// your own store keeps the contract. [Fake] is an in-memory store with injectable faults, for testing code that owns an
// engine.
package reconciletest

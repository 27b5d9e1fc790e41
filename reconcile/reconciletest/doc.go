// Package reconciletest helps to test programs that use package reconcile: [Fake] is a store in memory with state,
// faults and a text form, for tests of code that owns an engine; [CheckStore] checks the contract of your own store.
package reconciletest

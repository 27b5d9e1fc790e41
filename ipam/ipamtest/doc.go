// Package ipamtest tests allocators and stores of package [ipam], and the code that uses them.
//
//   - [Store] and [Allocator] check that an implementation meets the contract of [ipam.Store] and [ipam.Allocator]: a
//     subtest for each rule, named after it.
//   - [SharedStore] checks the further rules for a store that several nodes share, and [SharedAllocator] checks that
//     your pools over it name their nodes.
//   - [Oracle] runs random operations through a pool over a store and compares every answer with a simple model.
//   - [Fake] is an allocator with real state for tests of code that uses an allocator: it enforces the rules, fails on
//     demand, and prints its leases.
//
// If you write a store, start with Store; if you write an agent or a plugin, start with [NewFake]; see the examples.
// The package imports only the standard testing package. A store on disk needs tests of its own for crashes, other
// processes and a full disk.
package ipamtest

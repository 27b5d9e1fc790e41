// Package random makes random eBPF programs that the verifier accepts, for tests that compare a dispatcher with
// its parts. Start at [Collection]. Tests of other packages need programs with a specific purpose, and should not
// use this package.
package random

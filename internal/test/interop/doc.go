// Package interop compares cnikit with the reference plugins, which its module pins.
//
// Its tests run the reference repository's own test suites with the IPAM executable of this
// project instead of host-local. They run configurations of other projects, and every value
// that the reference plugins accept, with the executables of this project instead of the
// reference plugins. They also call these executables through the libraries of CRI-O and
// containerd. The benchmarks measure both sets of executables in one run. See docs/reference/plugins.md
// for the results. To build the programs, use internal/test/testenv.Peers.
//
// It contains only tests: a separate module keeps the requirements of the reference plugins
// away from the users of the SDK.
package interop

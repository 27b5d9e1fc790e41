package cnitest

import (
	"sync"
	"testing"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Need declares that a test creates network namespaces and, in them, uses the kinds
// that [Supports] lists. Like the other requirement helpers, it skips the test with the
// reason if a requirement is not met, or fails it if CI=true is in the environment.
// With "go test -short" it always skips the test.
//
// The further kind "bpf" declares that the test or its programs load eBPF, which needs
// Linux 6.1, and root outside of a user namespace.
func Need(t testing.TB, kinds ...string) {
	t.Helper()
	testenv.NetAdmin(t)
	for _, kind := range kinds {
		if kind == "bpf" {
			testenv.BPF(t)
			continue
		}
		testenv.Need(t, "the kernel's "+kind, probe(kind))
	}
}

// probe tries a kind of link, or the nftables expression that host ports need.
func probe(kind string) error {
	if kind == "nft_fib" {
		return probeFIB()
	}
	return testenv.Probe(testenv.Feature(kind))
}

//nolint:gochecknoglobals // the kernel takes milliseconds to abort each trial
var probeFIB = sync.OnceValue(func() error {
	n, err := NewNamespace()
	if err != nil {
		return err
	}
	defer func() { _ = n.Close() }()
	return n.Do(nft.ProbeFIB)
})

// NeedRoot declares that a test mounts the objects that it creates, as [CreateNamespace]
// does.
func NeedRoot(t testing.TB) {
	t.Helper()
	testenv.Root(t)
}

// Tool returns the path of an executable that a test needs, from PATH or the system
// directories that an ordinary user's PATH may lack.
func Tool(t testing.TB, name string) string {
	t.Helper()
	return testenv.Tool(t, name)
}

// Build builds a program without cgo and returns the path of the executable. pkg is an
// import path, or relative to the test's directory. The executable is cached in the user's
// cache directory, so that only the first build of a version takes time. One process builds
// a program once. After an edit of its sources, "go test" does not reuse a cached result.
func Build(t testing.TB, pkg string) string {
	t.Helper()
	return testenv.Build(t, pkg)
}

// Everything reports whether a long test should run all its cases: with CI=true, or with
// CNIKIT_SCALE set in the environment.
func Everything(t testing.TB) bool {
	t.Helper()
	return testenv.Everything(t)
}

// Scale returns n times CNIKIT_SCALE, which is 1 by default. Use it for the number of rounds
// in a test that finds more the longer it runs.
func Scale(t testing.TB, n int) int {
	t.Helper()
	return testenv.Scale(t, n)
}

// OwnUser runs the test again in a process with its own user, network and mount namespaces,
// and returns true there: the test may set per-user limits of the kernel. In the first
// process it returns false after the second has passed, and the test must return:
//
//	if !cnitest.OwnUser(t) {
//		return
//	}
func OwnUser(t testing.TB) bool {
	t.Helper()
	return testenv.OwnUser(t)
}

// OwnMounts is like [OwnUser], for a test that changes mounts as root.
func OwnMounts(t testing.TB) bool {
	t.Helper()
	return testenv.OwnMounts(t)
}

// Package testenv lets a test declare its requirements: root, capabilities in a user
// namespace, a kernel feature, an executable. If a requirement is not met, the test is
// skipped with the reason, so that "go test ./..." works on every machine; with CI=true
// in the environment it fails, so that missing tests are noticed. With -short the tests
// of the kernel tier are always skipped: that is the unit tier.
//
// Requirements are tested by use where that is simple, and otherwise by the version of the running kernel. A test
// for which the kernel is too old is skipped even with CI=true. The package is only for tests and test kits.
package testenv

//go:build !linux

package testenv

import (
	"errors"
	"testing"
)

// Root always reports an unmet requirement on this platform.
func Root(t testing.TB) {
	t.Helper()
	kernelTier(t)
	unmet(t, "the test needs Linux")
}

// NetAdmin always reports an unmet requirement on this platform.
func NetAdmin(t testing.TB) {
	t.Helper()
	kernelTier(t)
	unmet(t, "the test needs Linux")
}

// Kernel always reports an unmet requirement on this platform.
func Kernel(t testing.TB, _ ...Feature) {
	t.Helper()
	kernelTier(t)
	unmet(t, "the test needs Linux")
}

// BPF always reports an unmet requirement on this platform.
func BPF(t testing.TB) {
	t.Helper()
	kernelTier(t)
	unmet(t, "the test needs Linux")
}

// OwnUser always reports an unmet requirement on this platform.
func OwnUser(t testing.TB) bool {
	t.Helper()
	unmet(t, "the test needs Linux")
	return false
}

// OwnMounts always reports an unmet requirement on this platform.
func OwnMounts(t testing.TB) bool { return OwnUser(t) }

// Probe fails on this platform.
func Probe(Feature) error { return errors.ErrUnsupported }

//go:build !linux

package testenv

import (
	"errors"
	"testing"
)

// Root is like [NetAdmin].
func Root(t testing.TB) { NetAdmin(t) }

// NetAdmin always reports an unmet requirement on this platform.
func NetAdmin(t testing.TB) {
	t.Helper()
	kernelTier(t)
	Need(t, "Linux", errors.ErrUnsupported)
}

// RealRoot is like [NetAdmin].
func RealRoot(t testing.TB) { NetAdmin(t) }

// BPF is like [NetAdmin].
func BPF(t testing.TB) { NetAdmin(t) }

// OwnUser always reports an unmet requirement on this platform.
func OwnUser(t testing.TB) bool {
	t.Helper()
	Need(t, "Linux", errors.ErrUnsupported)
	return false
}

// OwnMounts always reports an unmet requirement on this platform.
func OwnMounts(t testing.TB) bool { return OwnUser(t) }

// Probe fails on this platform.
func Probe(Feature) error { return errors.ErrUnsupported }

package testenv

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"testing"
)

// KernelVariable names the kernel on which the command internal/test/guest/kerneltier runs the kernel tier.
// The guest tier is skipped while it is set.
const KernelVariable = "CNIKIT_KERNEL"

func inGuest() bool { return os.Getenv("CNIKIT_GUEST") != "" }

// guestTier skips a test of the guest tier when the kernel tier runs on another kernel.
func guestTier(t testing.TB) {
	t.Helper()
	if os.Getenv(KernelVariable) != "" {
		t.Skip("the guest tier is not asked for (" + KernelVariable + ")")
	}
}

// Guest declares that the test runs programs on another kernel, in an emulated machine
// (package guest), and returns the path of the emulator. Such tests run when [Everything]
// does, and never with -short.
func Guest(t testing.TB) string {
	t.Helper()
	kernelTier(t)
	guestTier(t)
	if !Everything(t) {
		t.Skip("guests are not asked for: make guest, or CNIKIT_SCALE=1 go test")
	}
	if runtime.GOOS != "linux" || runtime.GOARCH != "amd64" {
		unmet(t, "the test runs guests, which are amd64 on Linux on amd64 alone")
		return ""
	}
	return Tool(t, "qemu-system-x86_64")
}

// InGuest declares that the test runs only in a guest. Elsewhere it is skipped, even with
// CI=true: the test that boots the guest runs it, and reports missing requirements.
func InGuest(t testing.TB) {
	t.Helper()
	guestTier(t)
	if !inGuest() {
		t.Skip("the test runs in a guest, which another test boots")
	}
}

// Before reports whether the test runs in a guest whose kernel is older than a version. The kernel of the machine
// itself must have every feature that its tests declare.
func Before(major, minor int) bool {
	have := make([]int, 2)
	_, err := fmt.Sscanf(os.Getenv("CNIKIT_GUEST"), "%d.%d", &have[0], &have[1])
	return err == nil && slices.Compare(have, []int{major, minor}) < 0
}

// Since declares that the test needs a feature that came with a version of Linux. In guests with older kernels it is
// skipped, even with CI=true.
func Since(t testing.TB, major, minor int, feature string) {
	t.Helper()
	if Before(major, minor) {
		t.Skipf("%s needs Linux %d.%d", feature, major, minor)
	}
}

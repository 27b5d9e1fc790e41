package testenv

import (
	"errors"
	"os"
	"runtime"
	"testing"
)

// NoGuestsVariable turns the guest tier off while it is set, even with CI=true.
const NoGuestsVariable = "CNIKIT_NO_GUESTS"

// Guest declares that the test runs programs on another kernel, in an emulated machine
// (package guest), and returns the path of the emulator. Such tests run when [Everything]
// does, and never with -short.
func Guest(t testing.TB) string {
	t.Helper()
	kernelTier(t)
	if os.Getenv(NoGuestsVariable) != "" {
		t.Skip("the guest tier is not asked for (" + NoGuestsVariable + ")")
	}
	if !Everything(t) {
		t.Skip("guests are not asked for: make guest, or CNIKIT_SCALE=1 go test")
	}
	if runtime.GOOS != "linux" || runtime.GOARCH != "amd64" {
		Need(t, "Linux on amd64, to run guests", errors.New("this is "+runtime.GOOS+"/"+runtime.GOARCH))
		return ""
	}
	return Tool(t, "qemu-system-x86_64")
}

// InGuest declares that the test runs only in a guest. Elsewhere it is skipped, even with
// CI=true: the test that boots the guest runs it, and reports missing requirements.
func InGuest(t testing.TB) {
	t.Helper()
	if os.Getenv("CNIKIT_GUEST") == "" {
		t.Skip("the test runs in a guest, which another test boots")
	}
}

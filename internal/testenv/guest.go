package testenv

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"
)

// Guest declares that the test runs programs on another kernel, in an emulated machine
// (package guest), and returns the path of the emulator. Such tests run when [Everything]
// does, and never with -short.
func Guest(t testing.TB) string {
	t.Helper()
	kernelTier(t)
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
	if os.Getenv("CNIKIT_GUEST") == "" {
		t.Skip("the test runs in a guest, which another test boots")
	}
}

// Need declares a requirement that a fixture has tested: err is the result of the test,
// nil if the requirement is met.
func Need(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		unmet(t, "the test needs %s: %v", what, err)
	}
}

// BuildTest builds the test binary of the package under test without cgo, so that it is
// static and runs in a guest, and returns its path. The binary is cached as in [Build].
func BuildTest(t testing.TB) string {
	t.Helper()
	dir, done := buildDir(t, "tests of "+programKey(t, "."))
	defer done()
	path := filepath.Join(dir, "tests")
	build := exec.Command(Tool(t, "go"), "test", "-c", "-o", path, ".")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	out, err := build.CombinedOutput()
	if err == nil {
		_, err = os.Stat(path)
		if errors.Is(err, os.ErrNotExist) {
			t.Fatal("build the test binary: the package has no tests")
		}
	}
	if err != nil {
		t.Fatalf("build the test binary: %v\n%s", err, out)
	}
	return path
}

package testenv

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"testing"
)

// HasRaceDetector reports whether the test binary was built with -race.
func HasRaceDetector() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// BuildLikeTest is [Build], but the program has the race detector if the test binary has it. See [RunAndReportRaces].
func BuildLikeTest(t testing.TB, pkg string) string {
	t.Helper()
	if !HasRaceDetector() {
		return Build(t, pkg)
	}

	env := []string{"CGO_ENABLED=1", "GOFLAGS=-race " + os.Getenv("GOFLAGS")}
	return buildPrograms(t, "race "+programKey(t, pkg), ".", env, pkg)[0]
}

// RunAndReportRaces is m.Run for a TestMain. It also fails if a child process that inherits the environment has had a
// data race. The detector writes each report to a file at once, so this covers killed processes, which have no exit
// code to say so.
func RunAndReportRaces(m *testing.M) int {
	if !HasRaceDetector() {
		return m.Run()
	}

	dir, err := os.MkdirTemp("", "cnikit-races-")
	if err == nil {
		defer os.RemoveAll(dir) //nolint:errcheck // the tests are over
		err = os.Setenv("GORACE", os.Getenv("GORACE")+" log_path="+filepath.Join(dir, "process"))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "collect the reports of data races:", err)
		return 1
	}

	code := m.Run()

	reports, _ := filepath.Glob(filepath.Join(dir, "*")) // the pattern is valid
	for _, path := range reports {
		report, _ := os.ReadFile(path) // its existence is enough to fail
		fmt.Fprintf(os.Stderr, "--- FAIL: data race in child %s\n%s", filepath.Base(path), report)
		code = 1
	}
	return code
}

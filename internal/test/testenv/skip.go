package testenv

import (
	"fmt"
	"os"
	"testing"
)

// SkipsVariable names a file that gets a line for each test that this machine cannot run. go test prints skips only
// with -v, so scripts/skips.sh counts these lines.
const SkipsVariable = "CNIKIT_SKIPS"

// A requirement is something that a machine may lack. Its fields, separated by tabs, are a line in the file of
// [SkipsVariable]. Equal lines are counted together, so they contain no errors or temporary paths.
type requirement struct {
	what    string // follows "the test needs"
	remedy  remedy
	subject string // of the remedy
}

// A remedy selects the command that scripts/skips.sh suggests.
type remedy string

const (
	becomeRoot      remedy = "root"
	installProgram  remedy = "program"
	loadBrNetfilter remedy = "br_netfilter"
	useOtherKernel  remedy = "kernel"
	runSoakPart     remedy = "soak"
)

// unmet ends the test: skipped locally, failed with CI=true. The cause is an error or a string.
func (r requirement) unmet(t testing.TB, cause any) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatalf("with CI=true every test must run, but: the test needs %s: %v", r.what, cause)
	}
	r.skip(t, cause)
}

// skip skips the test, even with CI=true.
func (r requirement) skip(t testing.TB, cause any) {
	t.Helper()
	// A child process of a test may run as a user who cannot open the file.
	if file, err := os.OpenFile(os.Getenv(SkipsVariable), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600); err == nil {
		fmt.Fprintf(file, "%s\t%s\t%s\n", r.what, r.remedy, r.subject)
		_ = file.Close()
	}
	t.Skipf("the test needs %s: %v", r.what, cause)
}

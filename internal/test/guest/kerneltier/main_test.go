package main

import (
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// goTest runs tests of a package on a kernel, and returns the output.
func goTest(t *testing.T, kernel, pkg string, tests ...string) (string, error) {
	t.Helper()
	testenv.Guest(t)
	cmd := exec.CommandContext(t.Context(), testenv.Tool(t, "go"), "test", "-exec", testenv.Build(t, "."),
		"-vet=off", "-ldflags=-w", "-v", "-run", "^("+strings.Join(tests, "|")+")$", "github.com/cnikit/cnikit/"+pkg)
	cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0", "CNIKIT_SCALE=1", kernelVariable+"="+kernel)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// The overlay with its filter, masquerading and host ports carries packets on the oldest kernel, and the
// documented capabilities suffice there. "make soak" runs the other tests.
func TestOldestKernelInGuests(t *testing.T) {
	testenv.Soak(t, "rest")
	for pkg, tests := range map[string][]string{
		"overlay/agent":         {"TestPodsReachTheWorld", "TestHostPort"},
		"overlay/filter":        {"TestOnlyNodesReachTheTunnel", "TestOnlyNodesReachTheTunnelOverIPv6"},
		"examples/thick-plugin": {"TestRights"},
	} {
		t.Run(pkg, func(t *testing.T) {
			out, err := goTest(t, guest.Oldest, pkg, tests...)
			require.NoError(t, err, out)
			for _, name := range tests {
				assert.Contains(t, out, "--- PASS: "+name+" (")
			}
		})
	}
}

// A sample of "make soak-middle-datapath": tests find out by themselves what the kernel has and lacks.
func TestTestsFollowTheKernel(t *testing.T) {
	out, err := goTest(t, guest.Usual, "datapath", "TestRareInstructions")
	require.NoError(t, err, out)
	assert.Contains(t, out, "--- PASS: TestRareInstructions/may_goto (")
	assert.Contains(t, out, "skipped 1 that need Linux 6.15\n")

	out, err = goTest(t, guest.Usual, "datapath/attach", "TestProbe")
	require.NoError(t, err, out)
	assert.Contains(t, out, "--- PASS: TestProbe (")
}

func TestAFailureInTheGuestFails(t *testing.T) {
	out, err := goTest(t, guest.Usual, "internal/test/guest/kerneltier/testdata/failing", "TestFailsInAGuest")
	require.Error(t, err, out)
	assert.Contains(t, out, "--- FAIL: TestFailsInAGuest")
	assert.Contains(t, out, "exit status 1 on kernel 6.12.")
	assert.NoFileExists(t, "testdata/failing/written", "the guest changed a file of the host")
}

func TestSplitTiers(t *testing.T) {
	unit, others := splitTiers("--- PASS: TestA (0.00s)\n--- SKIP: TestB (0.00s)\n--- PASS: TestC (0.00s)\n" +
		"    --- SKIP: TestC/x (0.00s)\nPASS\n")
	assert.Equal(t, []string{"TestA"}, unit)
	assert.Equal(t, []string{"TestB", "TestC"}, others)
	_, others = splitTiers("--- PASS: TestA (0.00s)\nPASS\n")
	assert.Empty(t, others)
}

func TestGuestsRunEachTestOnce(t *testing.T) {
	var tests, run []string
	for i := range testsPerGuest + 1 {
		tests = append(tests, fmt.Sprint("Test", i))
	}

	guests := share([]string{"-test.skip=^Test0$"}, tests)
	require.Len(t, guests, 2)
	for _, args := range guests {
		skips := regexp.MustCompile(strings.TrimPrefix(args[len(args)-1], "-test.skip="))
		run = append(run, slices.DeleteFunc(slices.Clone(tests), skips.MatchString)...)
	}
	assert.ElementsMatch(t, tests[1:], run)
}

package agent_test

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// awaitText waits until a text satisfies a condition.
func awaitText(t testing.TB, pause time.Duration, read func() string, wanted func(string) bool, what ...any) {
	t.Helper()
	for began := time.Now(); ; time.Sleep(pause) {
		text := read()
		if wanted(text) {
			return
		}
		require.Less(t, time.Since(began), patience, "want %v in\n%s", what, text)
	}
}

// contentOf returns a function that reads a file, which may be missing.
func contentOf(path string) func() string {
	return func() string {
		data, _ := os.ReadFile(path)
		return string(data)
	}
}

// awaitOutput waits until the output of a command contains a text a number of times.
func (h *host) awaitOutput(t testing.TB, command, text string, times int) {
	t.Helper()
	output := func() string { return h.do(t, command) }
	awaitText(t, 5*step, output, func(s string) bool { return strings.Count(s, text) == times }, command, text, times)
}

// awaitFileText is like awaitOutput, for a file that is not empty.
func awaitFileText(t testing.TB, path, text string, times int) {
	t.Helper()
	awaitText(t, step, contentOf(path), func(s string) bool { return s != "" && strings.Count(s, text) == times },
		text, times)
}

// awaitLog is like awaitOutput, for the log.
func (h *host) awaitLog(t testing.TB, text string, times int) {
	t.Helper()
	awaitFileText(t, h.node.LogFile, text, times)
}

// awaitLogAfter waits until the log has a text after an offset.
func (h *host) awaitLogAfter(t testing.TB, offset int, text string) {
	t.Helper()
	awaitText(t, step/2, h.log, func(s string) bool { return strings.Contains(s[offset:], text) }, text)
}

// awaitConflistWith waits until the conflist contains a text.
func (h *host) awaitConflistWith(t testing.TB, text string) {
	t.Helper()
	awaitText(t, step, contentOf(h.conflist()), func(s string) bool { return strings.Contains(s, text) }, text)
}

// awaitConflistWithout waits until there is a conflist that lacks a text.
func (h *host) awaitConflistWithout(t testing.TB, text string) {
	t.Helper()
	awaitFileText(t, h.conflist(), text, 0)
}

func awaitFile(t testing.TB, path string) {
	t.Helper()
	require.Eventually(t, func() bool { return exists(path) }, patience, step/2, path)
}

func awaitNoFile(t testing.TB, path string) {
	t.Helper()
	require.Eventually(t, func() bool { return !exists(path) }, patience, step/2, path)
}

// routes lists the Pod CIDRs to which a host must and must not have a route.
type routes struct{ present, absent []string }

// awaitRoutes waits until the host's routes match.
func (h *host) awaitRoutes(t testing.TB, want routes) {
	t.Helper()
	var state cnitest.State
	has := func(cidr string) bool {
		return slices.ContainsFunc(state, func(line string) bool {
			return strings.HasPrefix(line, "route ") && strings.Contains(line, " "+cidr+" via ")
		})
	}
	lacks := func(cidr string) bool { return !has(cidr) }

	require.Eventually(t, func() (ok bool) {
		var err error
		state, err = h.ns.State()
		require.NoError(t, err)
		return !slices.ContainsFunc(want.present, lacks) && !slices.ContainsFunc(want.absent, has)
	}, patience, step, "want %+v in\n%s", want, &state)
}

// awaitPlugins waits until the node is ready and STATUS succeeds, so that pods can be added.
func (h *host) awaitPlugins(t testing.TB) {
	h.awaitStatus(t, isReady)
	require.Eventually(t, func() bool { return h.runtimeStatus(t) == nil }, patience, step)
}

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

// shows waits until the output of a command contains a text a number of times.
func (h *host) shows(t testing.TB, command, text string, times int) {
	t.Helper()
	output := func() string { return h.do(t, command) }
	awaitText(t, 5*step, output, func(s string) bool { return strings.Count(s, text) == times }, command, text, times)
}

// fileShows is like shows, for a file that is not empty.
func fileShows(t testing.TB, path, text string, times int) {
	t.Helper()
	awaitText(t, step, contentOf(path), func(s string) bool { return s != "" && strings.Count(s, text) == times },
		text, times)
}

// logs is like shows, for the log.
func (h *host) logs(t testing.TB, text string, times int) {
	t.Helper()
	fileShows(t, h.node.LogFile, text, times)
}

// logsAfter waits until the log has a text after an offset.
func (h *host) logsAfter(t testing.TB, offset int, text string) {
	t.Helper()
	awaitText(t, step/2, h.log, func(s string) bool { return strings.Contains(s[offset:], text) }, text)
}

// awaitConflist waits until the conflist contains a text, or lacks it.
func (h *host) awaitConflist(t testing.TB, text string, want bool) {
	t.Helper()
	wanted := func(s string) bool { return s != "" && strings.Contains(s, text) == want }
	awaitText(t, step, contentOf(h.conflist()), wanted, text, want)
}

func awaitFile(t testing.TB, path string) {
	t.Helper()
	require.Eventually(t, func() bool { return exists(path) }, patience, step/2, path)
}

func awaitNoFile(t testing.TB, path string) {
	t.Helper()
	require.Eventually(t, func() bool { return !exists(path) }, patience, step/2, path)
}

// routes waits until the host has the routes of some Pod CIDRs and lacks the routes of other Pod
// CIDRs.
func (h *host) routes(t testing.TB, present, absent []string) {
	t.Helper()
	var state cnitest.State
	has := func(cidr string) bool {
		return slices.ContainsFunc(state, func(line string) bool {
			return strings.HasPrefix(line, "route ") && strings.Contains(line, " "+cidr+" via ")
		})
	}
	require.Eventually(t, func() (ok bool) {
		var err error
		state, err = h.ns.State()
		require.NoError(t, err)
		return !slices.ContainsFunc(present, func(c string) bool { return !has(c) }) && !slices.ContainsFunc(absent, has)
	}, patience, 10*time.Millisecond, "present %v, absent %v in\n%s", present, absent, &state)
}

func (h *host) awaitPlugins(t testing.TB) {
	h.status(t, isReady)
	require.Eventually(t, func() bool { return h.runtimeStatus(t) == nil }, patience, step)
}

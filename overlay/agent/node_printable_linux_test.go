package agent_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// hostile has an escape sequence, its form in C1, a change of direction, a tag character and a line break.
const hostile = "\x1b[31m\u009b\u202e\U000e0001\r\x7f\nforged"

func TestCommandsDoNotPrintForeignTextRaw(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	plain := func(code int, command string, flags ...string) {
		t.Helper()
		out := h.runCommand(t, code, command, flags...)
		assert.Contains(t, out, "forged", command)
		assert.NotContains(t, out, "\nforged", command)
		assert.False(t, strings.ContainsFunc(out, func(r rune) bool { return r != '\n' && !unicode.IsGraphic(r) }),
			"%s: %q", command, out)
	}

	quoted, err := json.Marshal(hostile)
	require.NoError(t, err)
	h.publish(t, nodeA(), newNode(hostile, "192.0.2.2", "10.244.2.0/24", "fd00:2::/64"),
		newNode(hostile+"2", hostile, "10.244.3.0/24", "fd00:3::/64"))
	h.put(t, "net.d/00"+hostile+".conf", "{}")

	h.start(t)
	h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Warnings) > 0 })
	h.awaitSocket(t)
	plain(exitOK, "status")
	plain(exitOK, "status", "-json")
	h.stop(t)

	flags := append(h.flags, "-topology", h.path("topology.json"))
	h.put(t, "net.d/10-cnikit.conflist", fmt.Sprintf(`{%s: 1, %s`, quoted, readText(t, h.conflist())[1:]))
	plain(exitFindings, "plan", flags...)
	plain(exitFindings, "check", append(flags, "-host-root", h.path(hostile))...)
	plain(exitFailed, "gc", append(flags, "-gc-networks", hostile)...)

	(&host{dir: h.run}).put(t, "status/a.json", fmt.Sprintf(`{"node": %s, "reason": %[1]s}`, quoted))
	plain(exitFailed, "ready")
	plain(exitFailed, "status")
}

package agent_test

import (
	"encoding/json"
	"flag"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

var _ = flag.Bool("update", false, "rewrite the golden files")

// newFaultyHost returns a ready node with three warnings, and a node with a problem.
func newFaultyHost(t *testing.T) (*host, []cause) {
	h := newHost(t, nodeA(), member("c", "192.0.2.3", "10.244.3.0/33", "fd00:3::/64"))
	h.do(t, "ip route add 10.244.1.128/25 dev eth0")
	h.put(t, "net.d/05-other.conf", "{}")
	h.put(t, "template", templateWith(`{"type":"absent"}`))
	h.start(t, h.pluginFlags(t, "-masquerade=false", "-conflist-template", h.path("template"))...)

	causes := []cause{
		finding("conflicting-route", "10.244.1.128/25"), finding("conflist-precedence", h.path("net.d", "05-other.conf")),
		finding("plugin-missing", h.conflist()),
	}
	h.status(t, isSettled)
	for _, c := range causes {
		h.awaitWarning(t, c, true)
	}
	h.awaitSocket(t)
	return h, causes
}

func TestCodesAppearInEveryOutput(t *testing.T) {
	long(t)
	h, causes := newFaultyHost(t)

	var status report
	require.NoError(t, json.Unmarshal([]byte(h.cli(t, exitOK, "status", "-json")), &status))
	failed := findingsAt(h.check(t, exitFindings).Results, "fail")
	statusText, checkText := h.cli(t, exitOK, "status"), h.cli(t, exitFindings, "check", "-host-root", h.dir)

	for _, c := range causes {
		requireFinding(t, status.warnings(), c)
		requireFinding(t, failed, c)
		assert.Regexp(t, `(?m)^warning: .* \[`+c.code+`\]$`, statusText)
		assert.Regexp(t, `(?m)^FAIL .* \[`+c.code+`\]$`, checkText)
		h.serves(t, "/metrics", `cnikit_agent_findings{code="`+c.code+`"} 1`)
	}
}

// The other tests assert codes. These files show what an operator reads.
func TestWording(t *testing.T) {
	long(t)
	h, _ := newFaultyHost(t)

	// The build, the flags, and the kernel's modules and mounts differ between machines.
	local := regexp.MustCompile(`(?m)^(.*, kernel |flags: |note +(kernel|mounts) ).*\n`)
	age := regexp.MustCompile(`(LAST CHANGE|\b[\dm]+s|-) +(\S+)\n`)
	for name, out := range map[string]string{
		"status": age.ReplaceAllString(h.cli(t, exitOK, "status"), "AGE $2\n"),
		"check":  local.ReplaceAllString(h.cli(t, exitFindings, "check", "-host-root", h.dir), ""),
	} {
		testenv.Golden(t, filepath.Join("testdata", name+".golden"), strings.ReplaceAll(out, h.dir, "/DIR"))
	}
}

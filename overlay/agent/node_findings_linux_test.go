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

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

var _ = flag.Bool("update", false, "rewrite the golden files")

// newFaultyHost returns a ready node with three warnings, and a node with a problem.
func newFaultyHost(t *testing.T) (*host, []finding) {
	h := newHost(t, nodeA(), newNode("c", "192.0.2.3", "10.244.3.0/33", "fd00:3::/64"))
	h.do(t, "ip route add 10.244.1.128/25 dev eth0")
	h.put(t, "net.d/05-other.conf", "{}")
	h.put(t, "template", templateWith(`{"type":"absent"}`))
	h.start(t, h.pluginFlags(t, "-masquerade=false", "-conflist-template", h.path("template"))...)

	warnings := []finding{
		{Code: codes.ConflictingRoute, Subject: "10.244.1.128/25"},
		{Code: codes.ConflistPrecedence, Subject: h.path("net.d", "05-other.conf")},
		{Code: codes.PluginMissing, Subject: h.conflist()},
	}
	h.awaitStatus(t, isSettled)
	for _, f := range warnings {
		h.awaitFinding(t, f)
	}
	h.awaitSocket(t)
	return h, warnings
}

func TestCodesAppearInEveryOutput(t *testing.T) {
	long(t)
	h, warnings := newFaultyHost(t)

	var status report
	require.NoError(t, json.Unmarshal([]byte(h.runCommand(t, exitOK, "status", "-json")), &status))
	failed := findingsAt(h.check(t, exitFindings).Results, "fail")
	statusText, checkText := h.runCommand(t, exitOK, "status"), h.runCommand(t, exitFindings, "check", "-host-root", h.dir)

	for _, f := range warnings {
		requireFinding(t, status.warnings(), f)
		requireFinding(t, failed, f)
		assert.Regexp(t, `(?m)^warning: .* \[`+f.Code+`\]$`, statusText)
		assert.Regexp(t, `(?m)^FAIL .* \[`+f.Code+`\]$`, checkText)
		h.awaitPage(t, "/metrics", `cnikit_agent_findings{code="`+f.Code+`"} 1`)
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
		"status": age.ReplaceAllString(h.runCommand(t, exitOK, "status"), "AGE $2\n"),
		"check":  local.ReplaceAllString(h.runCommand(t, exitFindings, "check", "-host-root", h.dir), ""),
	} {
		testenv.Golden(t, filepath.Join("testdata", name+".golden"), strings.ReplaceAll(out, h.dir, "/DIR"))
	}
}

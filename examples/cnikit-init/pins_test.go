package main

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// requirements returns the modules of a go.mod, except cnikit, as path@version.
func requirements(goMod string) (all []string) {
	for _, match := range regexp.MustCompile(`(?m)^(?:\t|require )(\S+) (v\S+)`).FindAllStringSubmatch(goMod, -1) {
		if match[1] != cnikit {
			all = append(all, match[1]+"@"+match[2])
		}
	}
	return all
}

func TestPinsAreThoseOfTheRelease(t *testing.T) {
	goMod, err := os.ReadFile("../../internal/tools/release/pins/go.mod")
	require.NoError(t, err)
	usable, _ := splitPins("go1.999")
	assert.ElementsMatch(t, requirements(string(goMod)), usable, "run make tidy")
}

func TestAnOldGoHoldsPinsBack(t *testing.T) {
	usable, tooNew := splitPins("go1.24.3 X:nodwarf5")
	assert.NotEmpty(t, usable)
	assert.Contains(t, strings.Join(tooNew, " "), "github.com/cilium/ebpf@")

	var out strings.Builder
	require.NoError(t, (&project{HeldBack: tooNew}).render(&out, "next-steps.tmpl"))
	assert.Contains(t, out.String(), "go get "+strings.Join(tooNew, " "))
}

// checkPins ensures that a project has the pinned version of each module that it uses and that this Go can build.
func checkPins(t *testing.T, goMod string) {
	usable, _ := splitPins(strings.TrimSpace(run(t, ".", "go", "env", "GOVERSION")))
	checked := 0
	for _, pin := range usable {
		if module, _, _ := strings.Cut(pin, "@"); strings.Contains(goMod, "\t"+module+" ") {
			assert.Contains(t, requirements(goMod), pin)
			checked++
		}
	}
	assert.NotZero(t, checked)
}

package main

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWorkflowRunsEverySection(t *testing.T) {
	all := regexp.MustCompile(`(?m)^gate=\((.*)\)\nslow=\((.*)\)$`).FindStringSubmatch(read(t, repository, ".ci/run"))
	require.NotNil(t, all)
	workflow := read(t, repository, ".github/workflows/ci.yml")
	require.Contains(t, workflow, "bash .ci/run setup ${{ matrix.sections }} clean\n")
	run := []string{"setup", "clean"}
	for _, line := range regexp.MustCompile(`(?m)^ {10}- ([a-z -]+)$`).FindAllStringSubmatch(workflow, -1) {
		run = append(run, strings.Fields(line[1])...)
	}
	require.ElementsMatch(t, strings.Fields(all[1]+" "+all[2]), run)
}

func TestOnlyNightlyJobsFollowGoReleases(t *testing.T) {
	require.Regexp(t, `^1\.\d+\.\d+\n$`, read(t, repository, ".github/go-version"))
	for _, file := range []string{"workflows/ci.yml", "workflows/release.yml", "actions/run/action.yml"} {
		text := read(t, repository, ".github/"+file)
		require.NotContains(t, text, "stable", file)
		require.Equal(t, strings.Count(text, "actions/setup-go@"), strings.Count(text, "go-version-file:"), file)
	}
}

func TestNotes(t *testing.T) {
	c := clone{t, t.TempDir()}
	c.write("scripts/notes.sh", read(t, repository, "scripts/notes.sh"))
	c.write("CHANGELOG.md", "# Changelog\n## v0.2.0 (not yet tagged)\nnew\n"+
		"## v0.1.0 (2001-02-03)\n### Fix\n[a](d/a.md#b) [c](https://c.example)\n## Before\nold\n")
	const url, registry = "https://host.example", "registry.example"
	for version, want := range map[string]string{
		"v0.1.0":      "### Fix\n[a](" + url + "/blob/v0.1.0/d/a.md#b) [c](https://c.example)",
		"v0.2.0-rc.1": "new",
	} {
		commands, entry, _ := strings.Cut(execute(t, c.root, "scripts/notes.sh", version, url, registry), "### Changes\n")
		require.Contains(t, commands, "helm install cnikit "+url+"/releases/download/"+version+"/cnikit-"+version[1:]+".tgz")
		require.Equal(t, want, entry)
	}

	for _, version := range []string{"v0.2.0", "v0.3.0"} {
		out, err := exec.CommandContext(t.Context(), c.root+"/scripts/notes.sh", version, url, registry).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), "lacks a finished entry for "+version)
	}
}

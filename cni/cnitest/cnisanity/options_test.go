package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// runInProcess runs the command in this process. It must fail before it examines a plugin.
func runInProcess(t *testing.T, args ...string) (status int, stdout, stderr string) {
	t.Helper()
	var out, errs bytes.Buffer
	status = run(t.Context(), args, &out, &errs)
	return status, out.String(), errs.String()
}

func TestRefusesUnusableInput(t *testing.T) {
	dir := t.TempDir()
	file := func(name, content string, mode os.FileMode) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte(content), mode))
		return path
	}
	plugin := file("mine", "#!/bin/sh\n", 0o755)
	bridge := file("bridge", "#!/bin/sh\n", 0o755)
	dhcp := file("dhcp", "#!/bin/sh\n", 0o755)
	data := file("data", "", 0o644)
	list := file("list.conflist", `{"plugins": [{"type": "a"}, {"type": "b"}]}`, 0o644)
	behind := file("behind.conflist", `{"plugins": [{"type": "absent"}, {"type": "bridge"}]}`, 0o644)
	for name, c := range map[string]struct {
		args []string
		want string
	}{
		"no plugin":                {nil, "flag -plugin is missing"},
		"an argument":              {[]string{"-plugin", bridge, "run"}, `argument "run"`},
		"an unknown flag":          {[]string{"-plugins", bridge}, "-plugins; see cnisanity -help"},
		"no such file":             {[]string{"-plugin", filepath.Join(dir, "absent")}, "does not exist"},
		"no such name":             {[]string{"-plugin", "no-such-plugin", "-path", dir}, "no-such-plugin: not found in"},
		"a directory":              {[]string{"-plugin", dir}, "is a directory"},
		"not executable":           {[]string{"-plugin", data}, "chmod +x " + data},
		"unknown type":             {[]string{"-plugin", plugin}, "cnisanity -plugin " + plugin + " -conf mine.conf"},
		"type without default":     {[]string{"-plugin", dhcp}, "DHCP server"},
		"no configuration":         {[]string{"-plugin", plugin, "-conf", filepath.Join(dir, "absent")}, "flag -conf"},
		"empty configuration":      {[]string{"-plugin", plugin, "-conf", data}, data + ": the text is empty"},
		"configuration of a shell": {[]string{"-plugin", plugin, "-conf", plugin}, "line 1, column 1: "},
		"not in the list": {
			[]string{"-plugin", plugin, "-conf", list}, `no plugin of type "mine", only a, b; use -type`,
		},
		"no first plugin": {
			[]string{"-plugin", bridge, "-conf", behind}, "plugin absent is not in any of " + dir,
		},
		"profile": {
			[]string{"-plugin", bridge, "-profile", "router"}, `"router" is not interface, chained, ipam or meta`,
		},
		"capabilities":     {[]string{"-plugin", bridge, "-capabilities", "[]"}, "flag -capabilities"},
		"arguments":        {[]string{"-plugin", bridge, "-args", "novalue"}, "flag -args"},
		"two on stdout":    {[]string{"-plugin", bridge, "-json", "-", "-junit", "-"}, "cannot both"},
		"no time":          {[]string{"-plugin", bridge, "-timeout", "0s"}, "flag -timeout"},
		"shared state":     {[]string{"-plugin", bridge, "-parallel", "-dir", dir}, "flags -parallel and -dir"},
		"list of bad -run": {[]string{"-list", "-run", "("}, "flag -run"},
	} {
		t.Run(name, func(t *testing.T) {
			status, stdout, stderr := runInProcess(t, c.args...)
			require.Equal(t, exitUnable, status, stderr)
			require.Empty(t, stdout)
			require.True(t, strings.HasPrefix(stderr, "cnisanity: "), stderr)
			require.Contains(t, stderr, c.want)
		})
	}
}

func TestHelp(t *testing.T) {
	status, stdout, stderr := runInProcess(t, "-help")
	require.Equal(t, exitKept, status)
	require.Empty(t, stdout)
	require.Contains(t, stderr, "Usage: cnisanity -plugin PATH")
	require.Contains(t, stderr, "a line of progress every few seconds", "-no-color silences nothing")
	for _, known := range cnitest.KnownTypes() {
		require.Contains(t, stderr, known)
	}
}

func TestList(t *testing.T) {
	status, stdout, _ := runInProcess(t, "-list")
	require.Equal(t, exitKept, status)
	require.Equal(t, len(cnitest.Cases("")), strings.Count(stdout, "\n"))
	require.Regexp(t, `(?m)^del/repeated +must +57 +A second DEL of an attachment succeeds\.$`, stdout)

	_, stdout, _ = runInProcess(t, "-list", "-plugin", "/opt/cni/bin/portmap")
	require.Equal(t, len(cnitest.Cases(cnitest.ProfileChained)), strings.Count(stdout, "\n"),
		"the profile follows from the type")

	_, stdout, _ = runInProcess(t, "-list", "-v", "-run", "^del/repeated$")
	require.Regexp(t, `^del/repeated .*\n   57  plugin must: .*DEL.* \(section 2, DEL\)\n$`, stdout)

	_, stdout, _ = runInProcess(t, "-list", "-run", "^del/", "-skip", "repeated", "-json", "-")
	var cases []cnitest.CaseInfo
	require.NoError(t, json.Unmarshal([]byte(stdout), &cases))
	require.NotEmpty(t, cases)
	for _, c := range cases {
		require.Equal(t, "del", c.Group)
		require.NotEqual(t, "repeated", c.Name)
	}
}

func TestCommandToRunAgain(t *testing.T) {
	o, err := parseOptions([]string{
		"-plugin", "./my plugin", "-conf", "it's.conf", "-path", "/a:/b", "-path", "/c", "-args", "K=V;L=W", "-timeout", "3s",
		"-run", "^del/", "-skip", "x", "-seed", "7", "-json", "out.json", "-v", "-strict",
	}, nil)
	require.NoError(t, err)
	require.Equal(t,
		`cnisanity -plugin './my plugin' -conf 'it'\''s.conf' -path /a:/b:/c -args 'K=V;L=W' -timeout 3s -strict`,
		o.rerunCommand())
	require.EqualValues(t, 7, o.seed)

	o, err = parseOptions([]string{"-plugin", "bridge"}, nil)
	require.NoError(t, err)
	require.NotZero(t, o.seed, "a seed is chosen, so that it can be reported")
}

func TestOptionsOfTheKit(t *testing.T) {
	o, err := parseOptions([]string{
		"-plugin", "bridge", "-run", "^del/", "-skip", "x", "-seed", "7", "-timeout", "3s",
		"-budget", "1m", "-strict", "-parallel",
	}, nil)
	require.NoError(t, err)
	require.Equal(t, cnitest.Options{
		Run: "^del/", Skip: "x", Seed: 7, Timeout: 3 * time.Second, Budget: time.Minute, Strict: true, Parallel: true,
	}, o.kitOptions(nil))
}

// TestDocumentsNameFlagsThatThereAre checks that the flags in documents exist, in
// command lines and in `-code`.
func TestDocumentsNameFlagsThatThereAre(t *testing.T) {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	(&options{}).register(flags)
	command := regexp.MustCompile(`cnisanity( -.*)`)
	word := regexp.MustCompile(`(?:^|[ ` + "`" + `])-([a-z][a-z-]*)`)
	docs, err := filepath.Glob("../../../docs/*/conformance*")
	require.NoError(t, err)
	require.GreaterOrEqual(t, len(docs), 2)
	found := map[string]bool{}
	for _, file := range append(docs, "../../../docs/sdk/test-a-plugin.md", "../../../README.md") {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		for line := range strings.Lines(string(text)) {
			code := ""
			if m := command.FindStringSubmatch(line); m != nil {
				code = m[1]
			} else if filepath.Base(file) == "test-a-plugin.md" && strings.Contains(line, "`-") {
				code = line
			}
			for _, m := range word.FindAllStringSubmatch(code, -1) {
				require.NotNil(t, flags.Lookup(m[1]), "%s: there is no flag -%s: %s", file, m[1], line)
				found[m[1]] = true
			}
		}
	}
	for _, name := range []string{"plugin", "conf", "profile", "run", "skip", "junit", "json", "share", "dir"} {
		require.True(t, found[name], "-%s is not documented", name)
	}
}

func TestVersion(t *testing.T) {
	status, stdout, stderr := runInProcess(t, "-version")
	require.Equal(t, exitKept, status, stderr)
	require.Regexp(t, `^cnisanity \S* go1.* \w+/\w+\n$`, stdout)
}

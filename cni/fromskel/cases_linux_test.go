package fromskel_test

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// A testCase is a call, described by its choices. A missing choice has the ordinary
// value: "valid" for a variable, "1.1.0", "plain" and "succeed".
type testCase struct {
	command string
	choices map[string]string // by variable, and "version", "stdin", "do"
}

func valueOf(env []string, variable string) string {
	for _, entry := range env {
		if value, ok := strings.CutPrefix(entry, variable+"="); ok {
			return value
		}
	}
	return ""
}

func (c testCase) is(what string, choices ...string) bool {
	return slices.Contains(choices, c.choices[what])
}

// String returns the name of the case.
func (c testCase) String() string { return strings.TrimSpace(c.command + " " + c.example()) }

// example describes the case without its command.
func (c testCase) example() string {
	var pieces []string
	for _, what := range []string{containerID, ifName, netNS, searchPath, arguments, override, "version", "stdin", "do"} {
		if choice, ok := c.choices[what]; ok {
			pieces = append(pieces, strings.TrimPrefix(what+" "+choice, "do "))
		}
	}
	return strings.Join(pieces, ", ")
}

// exits reports whether the case ends the process that it runs in.
func (c testCase) exits() bool { return c.is("do", exits()...) }

// world is the environment of the cases: the targets of their paths.
type world struct {
	namespace, file string
}

func newWorld(t *testing.T) world {
	t.Helper()
	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { ns.Close() })
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	return world{ns.Path(), file}
}

// variables returns the choices for each variable, with their values; "absent" has no
// value.
func (w world) variables() map[string]map[string]string {
	return map[string]map[string]string{
		containerID: {"": "c1", "empty": "", "invalid": "a/b"},
		ifName:      {"": "eth0", "empty": "", "invalid": "a/b", "reserved": "all"},
		netNS: {
			"": w.namespace, "empty": "", "missing": "/nowhere", "a file": w.file, "the host's": "/proc/self/ns/net",
		},
		searchPath: {"": "/nowhere", "empty": ""},
		arguments:  {"": "A=1;B=2", "unparsable": "A", "with a trailing semicolon": "A=1;", "with = in a value": "A=1=2"},
		override:   {"set": "1"},
	}
}

func (w world) call(c testCase) call {
	env := []string{"CNI_COMMAND=" + c.command}
	switch c.command {
	case "":
		env = nil
	case "(empty)":
		env = []string{"CNI_COMMAND="}
	}
	for variable, values := range w.variables() {
		if value, ok := values[c.choices[variable]]; ok {
			env = append(env, variable+"="+value)
		}
	}
	slices.Sort(env)
	if c.is("stdin", "unreadable") {
		return call{env: env, dir: filepath.Dir(w.file)}
	}
	return call{env: env, stdin: stdinOf(c)}
}

// versions returns the choices for cniVersion in addition to existing versions.
func versions() []string {
	return append(cni.SupportedVersions()[:6:6], "1.0.5", "9.9.9", "not semver", "empty", "absent", "a number")
}

// stdins returns the choices for standard input, with %s for cniVersion and %s for the
// behavior, as members.
func stdins() map[string]string {
	network := `{%s"name":"lan","type":"subject","cni.dev/valid-attachments":[]%s`
	return map[string]string{
		"":                             network + `}`,
		"empty":                        ``,
		"unreadable":                   ``,
		"not JSON":                     `{%s`,
		"null":                         `null`,
		"a list":                       `[]`,
		"two documents":                network + `}{}`,
		"with text behind":             network + `} text`,
		"without a name":               `{%s"type":"subject"%s}`,
		"with an empty name":           `{%s"type":"subject","name":""%s}`,
		"with a bad name":              `{%s"type":"subject","name":"../lan"%s}`,
		"with a number for a name":     `{%s"type":"subject","name":1%s}`,
		"with a number for a type":     `{%s"type":1,"name":"lan"%s}`,
		"without a type":               `{%s"name":"lan","cni.dev/valid-attachments":[]%s}`,
		"without attachments":          `{%s"name":"lan"%s}`,
		"with null for attachments":    `{%s"name":"lan","cni.dev/valid-attachments":null%s}`,
		"with two nulls":               `{%s"name":"lan","cni.dev/valid-attachments":null,"cni.dev/attachments":null%s}`,
		"with bad attachments":         `{%s"name":"lan","cni.dev/valid-attachments":[{"containerID":1}]%s}`,
		"with attachments":             `{%s"name":"lan","cni.dev/valid-attachments":[{"containerID":"a","ifname":"b"}]%s}`,
		"with unknown members":         network + `,"x":{"y":9007199254740993}}`,
		"with a list for do":           `{%s"name":"lan","type":"subject","cni.dev/valid-attachments":[],"do":[]}`,
		"with null for prevResult":     network + `,"prevResult":null}`,
		"with a list for prevResult":   network + `,"prevResult":[]}`,
		"with an empty prevResult":     network + `,"prevResult":{}}`,
		"with a bad prevResult":        network + `,"prevResult":{"cniVersion":"1.0.0","ips":[null]}}`,
		"with a 0.2.0 prevResult":      network + `,"prevResult":{"cniVersion":"0.2.0","ip4":{"ip":"10.0.0.1/8"}}}`,
		"with a 1.0.0 prevResult":      network + `,"prevResult":{"cniVersion":"1.0.0","ips":[{"address":"10.0.0.1/8"}]}}`,
		"with a prevResult of 9.9.9":   network + `,"prevResult":{"cniVersion":"9.9.9","ips":[{"address":"10.0.0.1/8"}]}}`,
		"with a prevResult without it": network + `,"prevResult":{"dns":{}}}`,
	}
}

func stdinOf(c testCase) string {
	version, members := `"cniVersion":"1.1.0",`, ""
	switch choice := c.choices["version"]; choice {
	case "":
	case "absent":
		version = ""
	case "empty":
		version = `"cniVersion":"",`
	case "a number":
		version = `"cniVersion":1,`
	default:
		version = `"cniVersion":"` + choice + `",`
	}
	if do := c.choices["do"]; do != "" {
		members = `,"do":"` + do + `"`
	}
	text := stdins()[c.choices["stdin"]]
	switch strings.Count(text, "%s") {
	case 1:
		return fmt.Sprintf(text, version)
	case 2:
		return fmt.Sprintf(text, version, members)
	}
	return text
}

func commands() []string {
	return []string{"ADD", "DEL", "CHECK", "STATUS", "GC", "VERSION", "UPDATE", "add", "(empty)", ""}
}

// allCases returns all combinations of choices that may influence each other.
func (w world) allCases() []testCase {
	environment := map[string][]string{}
	for variable, values := range w.variables() {
		environment[variable] = append(choices(values), "absent")
	}
	environment[override] = []string{"", "set"}
	full := maps.Clone(environment)
	delete(full, override)
	stdins, versions := choices(stdins()), append(versions(), "")
	var all []testCase
	for _, command := range commands() {
		if slices.Contains(commands()[:6], command) {
			all = append(all, cross(command, full)...)
		}
		for variable, choices := range environment {
			all = append(all, cross(command,
				map[string][]string{variable: choices, override: environment[override], netNS: environment[netNS]})...)
		}
		all = append(all,
			cross(command, map[string][]string{"version": versions, "stdin": stdins, "do": {"", "parse prevResult"}})...)
		all = append(all, cross(command, map[string][]string{"version": cni.SupportedVersions()[:6], "do": behaviours()})...)
		all = append(all, cross(command, map[string][]string{"do": behaviours()})...)
		all = append(all, cross(command, map[string][]string{"do": {"load arguments"}, arguments: environment[arguments]})...)
	}
	all = append(all, cross("ADD", map[string][]string{"do": exits()})...)
	all = append(all, cross("DEL", map[string][]string{"do": exits()})...)
	return unique(all)
}

func choices(of map[string]string) []string { return slices.Sorted(maps.Keys(of)) }

// cross returns a case for each combination of choices, without ordinary ones.
func cross(command string, dimensions map[string][]string) []testCase {
	all := []testCase{{command, nil}}
	for _, what := range slices.Sorted(maps.Keys(dimensions)) {
		var more []testCase
		for _, c := range all {
			for _, choice := range dimensions[what] {
				next := testCase{command, maps.Clone(c.choices)}
				if next.choices == nil {
					next.choices = map[string]string{}
				}
				if choice != "" {
					next.choices[what] = choice
				}
				more = append(more, next)
			}
		}
		all = more
	}
	return all
}

// unique removes duplicates. The simplest cases come first.
func unique(all []testCase) []testCase {
	slices.SortFunc(all, func(a, b testCase) int {
		return cmp.Or(cmp.Compare(len(a.choices), len(b.choices)),
			cmp.Compare(slices.Index(commands(), a.command), slices.Index(commands(), b.command)),
			cmp.Compare(a.String(), b.String()))
	})
	return slices.CompactFunc(all, func(a, b testCase) bool { return a.String() == b.String() })
}

// A class is a kind of difference from skel, with its reason. Cases that differ belong
// to the first class that explains them.
type class struct {
	title, reason string
	explains      func(c testCase, skel, ours outcome) bool
}

// when explains the cases with one of the choices.
func when(what string, choices ...string) func(testCase, outcome, outcome) bool {
	return func(c testCase, _, _ outcome) bool { return c.is(what, choices...) }
}

func classes() []class {
	return slices.Concat(commandClasses(), environmentClasses(), configurationClasses(), answerClasses())
}

func commandClasses() []class {
	return []class{{
		"No command",
		"An error (4) if other variables name an attachment, so that a caller that forgot `CNI_COMMAND` doesn't " +
			"take silence for success. Without them, both describe the plugin and exit with 0.",
		func(c testCase, _, _ outcome) bool { return c.command == "" || c.command == "(empty)" },
	}, {
		"VERSION reads its request",
		"The answer echoes the request's `cniVersion`, and a malformed request is an error. It waits up to two " +
			"seconds for one. skel always answers 1.1.0.",
		func(c testCase, _, _ outcome) bool { return c.command == "VERSION" },
	}, {
		"A command that does not exist",
		"Rejected first (4). skel checks the configuration first.",
		func(c testCase, _, _ outcome) bool { return c.command == "UPDATE" || c.command == "add" },
	}}
}

func environmentClasses() []class {
	return []class{{
		"CNI_PATH is optional",
		"The specification lets runtimes omit it, and DEL must still clean up.",
		func(c testCase, skel, ours outcome) bool {
			return c.is(searchPath, "absent", "empty") && skel.code == "4" && ours.code != "4"
		},
	}, {
		"The plugin's own namespace",
		"ADD and CHECK are rejected up front, and DEL gets an empty `Netns`. skel checks only after the " +
			"callback has changed the host. `CNI_NETNS_OVERRIDE` disables the check in both.",
		func(c testCase, _, _ outcome) bool { return c.is(netNS, "the host's") && !c.is(override, "set") },
	}, {
		"A path that is not a namespace",
		"ADD and CHECK fail (4), but accept `/dev/null` with `AllowHostNetNS`. A DEL callback gets a missing path as " +
			"with skel, and runs again with an empty `Netns` if it fails to open it. For a leftover plain file, `Netns` " +
			"is empty at once. skel leaves this to the callback.",
		when(netNS, "missing", "a file"),
	}, {
		"Interface names that the kernel cannot make",
		"ADD rejects `all`, `default` and names containing `%`; DEL accepts them.",
		func(c testCase, _, _ outcome) bool { return c.command == "ADD" && c.is(ifName, "reserved") },
	}, {
		"CNI_ARGS that do not parse",
		"An error (4), except that DEL continues with the pieces that do. skel leaves this to the callback.",
		when(arguments, "unparsable"),
	}, {
		"CNI_ARGS with empty pieces",
		"`A=1;` is read as `A=1`, which `types.LoadArgs` accepts.",
		when(arguments, "with a trailing semicolon"),
	}, {
		"CNI_ARGS with = in a value",
		"Accepted, though `types.LoadArgs` still rejects it in a callback.",
		when(arguments, "with = in a value"),
	}}
}

func configurationClasses() []class {
	return []class{{
		"Members of the wrong type",
		"A mistyped name, type, version or attachment list is invalid (7) rather than undecodable (6).",
		func(c testCase, _, ours outcome) bool {
			return ours.code == "7" &&
				(c.is("version", "a number") ||
					c.is("stdin", "with a number for a name", "with a number for a type", "with bad attachments"))
		},
	}, {
		"A DEL of any version",
		"DEL runs whatever the `cniVersion`, so attachments can always be removed. A callback gets the newest " +
			"version that it supports.",
		func(c testCase, skel, _ outcome) bool {
			return c.command == "DEL" && c.is("version", "1.0.5", "9.9.9", "not semver") && !skel.ran
		},
	}, {
		"A cniVersion that is not a version",
		"Unsupported (1) rather than undecodable (6).",
		when("version", "not semver"),
	}, {
		"null for a configuration",
		"Not a JSON object (6). skel sees an object without a name (7).",
		when("stdin", "null"),
	}, {
		"GC without a list of valid attachments",
		"Rejected (7), because every attachment would look stale. `null`, which libcni sends for unused " +
			"networks, succeeds and leaves the cleanup to the next GC with a list. skel passes both to the callback.",
		func(c testCase, _, _ outcome) bool {
			return c.command == "GC" && c.is("stdin", "without attachments", "with null for attachments", "with two nulls")
		},
	}, {
		"A prevResult that cannot be read",
		"ADD and CHECK fail (6), even if the callback never reads it. Other commands continue without it, " +
			"but a callback keeps one that `version.ParsePrevResult` accepts.",
		when("stdin", "with a bad prevResult", "with a list for prevResult"),
	}, {
		"A result without an address, before 0.3.0",
		"An error (999), because those versions cannot express it.",
		func(c testCase, skel, ours outcome) bool {
			return c.command == "ADD" && skel.result != "" && ours.code == "999" &&
				c.is("version", "0.1.0", "0.2.0", "absent", "empty") &&
				c.is("do", "parse prevResult", "print an empty object")
		},
	}, {
		"A prevResult of another version",
		"Converted to the configuration's version, which `version.ParsePrevResult` requires.",
		func(c testCase, _, _ outcome) bool {
			return c.is("do", "parse prevResult") &&
				c.is("stdin", "with a 0.2.0 prevResult", "with a 1.0.0 prevResult", "with a prevResult of 9.9.9",
					"with a prevResult without it", "with an empty prevResult")
		},
	}, {
		"Cleaning up with a configuration that does not decode",
		"DEL and GC of a `cni.Plugin` run without the undecodable fields. Most skel callbacks fail.",
		func(c testCase, _, ours outcome) bool {
			return (c.command == "DEL" || c.command == "GC") && c.is("stdin", "with a list for do")
		},
	}, {
		"A configuration that does not decode into the plugin's type",
		"Invalid (7), and the function doesn't run. Only GC reads the attachment list.",
		when("stdin", "with a list for do", "with bad attachments", "with a number for a type"),
	}}
}

func answerClasses() []class {
	return []class{{
		"A panic",
		"An error (999) that names the location. skel exits with status 2 and no document.",
		when("do", "panic"),
	}, {
		"Text on standard output",
		"Stray output, even from libraries and child processes, goes to standard error. With skel it corrupts " +
			"the result.",
		func(c testCase, _, ours outcome) bool {
			return c.is("do", "print before", "print after", "log JSON") ||
				c.command != "ADD" && ours.exit == 0 && isAboutPrinting(c)
		},
	}, {
		"Two documents",
		"Only one is printed: the error, if the callback failed. Two results are an error (999), and DEL rolls " +
			"back the ADD.",
		when("do", "print the result twice", "print the result and fail", "print an error and fail"),
	}, {
		"An error that is printed and not returned",
		"ADD fails with that error and a nonzero exit status.",
		when("do", "print an error"),
	}, {
		"An ADD without a result",
		"An error (999), and DEL rolls back the ADD. skel succeeds silently. An empty object counts as a " +
			"result.",
		when("do", "no result", "print only text", "print an empty object"),
	}, {
		"A result that is malformed",
		"An error (999) in the plugin that printed it, not in its reader.",
		when("do", "print a bad result"),
	}, {
		"A result of another version",
		"Converted to the configuration's version.",
		when("do", "print another version"),
	}, {
		"A callback that ends the process",
		"What an ADD has printed is lost, so the runtime treats the ADD as failed and calls DEL.",
		when("do", exits()...),
	}, {
		"Codes that are not defined",
		"Undefined codes below 100 become 999, with the original in the details.",
		when("do", "fail with code 0", "fail with code 8", "fail with code 9"),
	}, {
		"Errors of the system",
		"Transient errors such as EBUSY become 11, and storage errors such as ENOSPC become 5. skel reports " +
			"999.",
		when("do", "fail with EBUSY", "fail with ENOSPC"),
	}, {
		"STATUS with an error of no code",
		"Reported as not available (50). skel reports 999.",
		func(c testCase, _, ours outcome) bool { return c.command == "STATUS" && ours.code == "50" },
	}}
}

func isAboutPrinting(c testCase) bool {
	return !slices.Contains(append(typedBehaviours(), ""), c.choices["do"])
}

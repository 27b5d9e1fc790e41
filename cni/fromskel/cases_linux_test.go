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
		"It is an error (code 4), so that a script or runtime that forgot CNI_COMMAND does not take silence for success. " +
			"Both print the about text on " +
			"standard error.",
		func(c testCase, _, _ outcome) bool { return c.command == "" || c.command == "(empty)" },
	}, {
		"VERSION reads its request",
		"The answer to VERSION has the cniVersion of the request (specification, 5). " +
			"skel does not read the request and always answers 1.1.0. " +
			"A request is an error if it cannot be read, is not a JSON object, or has a cniVersion that is not a string.",
		func(c testCase, _, _ outcome) bool { return c.command == "VERSION" },
	}, {
		"A command that does not exist",
		"It is refused with code 4, whatever else is wrong. skel looks at the configuration first.",
		func(c testCase, _, _ outcome) bool { return c.command == "UPDATE" || c.command == "add" },
	}}
}

func environmentClasses() []class {
	return []class{{
		"CNI_PATH is optional",
		"The specification lets a runtime leave it out. " +
			"A plugin without delegates has no use for it, and a DEL without it must clean up.",
		func(c testCase, skel, ours outcome) bool {
			return c.is(searchPath, "absent", "empty") && skel.code == "4" && ours.code != "4"
		},
	}, {
		"The plugin's own namespace",
		"skel compares the namespaces when the callback has done its work: " +
			"an ADD has put an interface into the host and prints two documents, a DEL has " +
			"removed one from the host; the code, 8, is not defined. " +
			"Here an ADD and a CHECK are refused before, and on a DEL the namespace is " +
			"gone: Netns is empty. CNI_NETNS_OVERRIDE switches this off, as it does for skel.",
		func(c testCase, _, _ outcome) bool { return c.is(netNS, "the host's") && !c.is(override, "set") },
	}, {
		"A path that is not a namespace",
		"For skel a path that cannot be opened is a namespace other than the host's, and each callback deals with it. " +
			"Here it is an error (code 4) of " +
			"ADD and CHECK before the callback runs; on a DEL Netns is empty.",
		when(netNS, "missing", "a file"),
	}, {
		"Interface names that the kernel cannot make",
		"`all`, `default` and names with a `%` are refused on ADD, not on DEL.",
		func(c testCase, _, _ outcome) bool { return c.command == "ADD" && c.is(ifName, "reserved") },
	}, {
		"CNI_ARGS that do not parse",
		"They are an error that names the variable (code 4), but for a DEL, which goes on without them. " +
			"skel leaves them to the callback.",
		when(arguments, "unparsable"),
	}, {
		"CNI_ARGS with empty pieces",
		"`A=1;` is `A=1`. types.LoadArgs refuses the empty piece, so a callback gets the arguments without it.",
		when(arguments, "with a trailing semicolon"),
	}, {
		"CNI_ARGS with = in a value",
		"A value may contain it. types.LoadArgs refuses such a value, and still does in a callback that uses it.",
		when(arguments, "with = in a value"),
	}}
}

func configurationClasses() []class {
	return []class{{
		"Members of the wrong type",
		"A name, type, cniVersion or list of attachments of the wrong type makes the configuration invalid (7), " +
			"which is more specific than a failure to decode " +
			"it (6); it is noticed before the version is.",
		func(c testCase, _, ours outcome) bool {
			return ours.code == "7" &&
				(c.is("version", "a number") ||
					c.is("stdin", "with a number for a name", "with a number for a type", "with bad attachments"))
		},
	}, {
		"A DEL of any version",
		"An attachment must not outlive the version that it was made with: " +
			"a DEL is served whatever the cniVersion of its configuration. A callback " +
			"gets the configuration in the newest version that it speaks.",
		func(c testCase, skel, _ outcome) bool {
			return c.command == "DEL" && c.is("version", "1.0.5", "9.9.9", "not semver") && !skel.ran
		},
	}, {
		"A cniVersion that is not a version",
		"It is not supported (1). skel fails to decode it (6) where it compares versions.",
		when("version", "not semver"),
	}, {
		"null for a configuration",
		"It is not a JSON object (6). For skel it is an object without a name (7).",
		when("stdin", "null"),
	}, {
		"GC without a list of valid attachments",
		"Every attachment would be stale, even in running containers, so it is refused (7); null, which libcni sends for " +
			"networks that the runtime attached nothing to, is answered with success, and nothing is removed. " +
			"skel hands both to the callback.",
		func(c testCase, _, _ outcome) bool {
			return c.command == "GC" && c.is("stdin", "without attachments", "with null for attachments", "with two nulls")
		},
	}, {
		"A prevResult that cannot be read",
		"It is an error of ADD and CHECK (6), because it cannot be handed on or compared with, " +
			"even if the callback does not look at it. The other " +
			"commands go on without it, also in a callback, where version.ParsePrevResult fails.",
		when("stdin", "with a bad prevResult", "with a list for prevResult"),
	}, {
		"A result without an address, before 0.3.0",
		"These versions cannot express it, so it is an error (999).",
		func(c testCase, skel, ours outcome) bool {
			return c.command == "ADD" && skel.result != "" && ours.code == "999" &&
				c.is("version", "0.1.0", "0.2.0", "absent", "empty") &&
				c.is("do", "parse prevResult", "print an empty object")
		},
	}, {
		"A prevResult of another version",
		"It is read whatever its version. version.ParsePrevResult wants the version of the configuration, " +
			"so a callback gets it converted.",
		func(c testCase, _, _ outcome) bool {
			return c.is("do", "parse prevResult") &&
				c.is("stdin", "with a 0.2.0 prevResult", "with a 1.0.0 prevResult", "with a prevResult of 9.9.9",
					"with a prevResult without it", "with an empty prevResult")
		},
	}, {
		"Cleaning up with a configuration that does not decode",
		"DEL and GC of a cni.Plugin get the configuration without the members that do not decode; " +
			"the callback of this test refuses it, as most do.",
		func(c testCase, _, ours outcome) bool {
			return (c.command == "DEL" || c.command == "GC") && c.is("stdin", "with a list for do")
		},
	}, {
		"A configuration that does not decode into the plugin's type",
		"It is invalid (7), and the function does not run. The list of attachments is looked at for GC alone. " +
			"The callback of this test decodes the configuration itself, and fails with 6.",
		when("stdin", "with a list for do", "with bad attachments", "with a number for a type"),
	}}
}

func answerClasses() []class {
	return []class{{
		"A panic",
		"It is an error of the plugin (999) that names the place. With skel the exit status is 2, without a document.",
		when("do", "panic"),
	}, {
		"Text on standard output",
		"Standard output is for a single document. Other text that a callback, " +
			"a library or a child process prints there goes to standard error. skel " +
			"leaves it where it is, and the runtime cannot read the result. " +
			"That an ADD printed a result is seen among other text, log lines in JSON included.",
		func(c testCase, _, ours outcome) bool {
			return c.is("do", "print before", "print after", "log JSON") ||
				c.command != "ADD" && ours.exit == 0 && isAboutPrinting(c)
		},
	}, {
		"Two documents",
		"One is printed. If the callback failed, it is the error, " +
			"and a result that was printed before goes to standard error. Two results are an error " +
			"(999), and the callback of DEL takes back the ADD.",
		when("do", "print the result twice", "print the result and fail", "print an error and fail"),
	}, {
		"An error that is printed and not returned",
		"An ADD that printed an error document and no result failed with that error. " +
			"Here the exit status reports the failure too.",
		when("do", "print an error"),
	}, {
		"An ADD without a result",
		"It is an error (999), and the callback of DEL takes back the ADD. " +
			"With skel it succeeds and prints nothing, which a runtime cannot read. " +
			"An empty object is a result, and gets its version.",
		when("do", "no result", "print only text", "print an empty object"),
	}, {
		"A result that is malformed",
		"It is an error (999) of the plugin that printed it, not of the runtime or the next plugin that has to read it.",
		when("do", "print a bad result"),
	}, {
		"A result of another version",
		"It is converted to the version of the configuration, which the specification wants.",
		when("do", "print another version"),
	}, {
		"A callback that ends the process",
		"Its result is lost. A runtime takes an ADD without a result for a failure, and calls DEL.",
		when("do", exits()...),
	}, {
		"Codes that are not defined",
		"Codes below 100 belong to the specification. One that it does not define is reported as 999, " +
			"with the original code in the details.",
		when("do", "fail with code 0", "fail with code 8", "fail with code 9"),
	}, {
		"Errors of the system",
		"A passing condition (EBUSY, EAGAIN, ENOBUFS and the like) is 11, which a runtime may try again; " +
			"a failure of storage (ENOSPC, EROFS and " +
			"the like) is 5. skel reports every error but a types.Error as 999.",
		when("do", "fail with EBUSY", "fail with ENOSPC"),
	}, {
		"STATUS with an error of no code",
		"The plugin is not available (50), the code that STATUS defines for this. For skel it is 999.",
		func(c testCase, _, ours outcome) bool { return c.command == "STATUS" && ours.code == "50" },
	}}
}

func isAboutPrinting(c testCase) bool {
	return !slices.Contains(append(typedBehaviours(), ""), c.choices["do"])
}

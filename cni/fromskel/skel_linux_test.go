package fromskel_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/skel"
	"github.com/containernetworking/cni/pkg/version"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/fromskel"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

var _ = flag.Bool("update", false, "rewrite the golden files")

const (
	document      = "../../docs/sdk/migrate-from-skel.md"
	documentBegin = "<!-- differences: begin (written by go test ./cni/fromskel -update) -->\n"
	documentEnd   = "<!-- differences: end -->"

	record = "testdata/differences.txt" // each difference that a call showed
)

// Every difference from the plugins of skel belongs to a class that docs/sdk/migrate-from-skel.md lists
// with its reason, every class has a difference, and the outcomes match the record. Except in
// "make soak" the test only makes calls with at most two unusual values.
func TestAgainstSkel(t *testing.T) {
	testenv.Long(t)
	testenv.NetAdmin(t)
	w := newWorld(t)
	cases, all := w.allCases(), testenv.Updating() || testenv.Scale(t, 1) > 1
	if !all {
		cases = slices.DeleteFunc(cases, func(c testCase) bool { return len(c.choices) > 2 })
	}
	t.Logf("%d calls", len(cases))
	found := w.compare(t, cases)
	t.Run("executed", func(t *testing.T) { w.testProcesses(t, found) })
	var text strings.Builder
	differences := sorted(found)
	for _, k := range classes() {
		fmt.Fprintf(&text, "- **%s.** %s\n", k.title, k.reason)
		if !slices.ContainsFunc(differences, func(d difference) bool { return d.class == k.title }) {
			t.Errorf("no case is of class %q", k.title)
		}
	}
	var lines []string
	for _, d := range differences {
		lines = append(lines, d.String())
	}
	testenv.GoldenSection(t, document, documentBegin, documentEnd, text.String())
	if all {
		testenv.Golden(t, record, strings.Join(lines, "\n")+"\n")
	}
	content, err := os.ReadFile(record)
	require.NoError(t, err)
	assert.Subset(t, strings.Split(string(content), "\n"), lines, "%s lacks outcomes; run the test with -update", record)
}

// A difference is an answer to a command that differs between the three sides.
type difference struct {
	class, command       string
	skel, adapted, typed string
}

func (d difference) String() string {
	return fmt.Sprintf("%s, %s: skel %s | fromskel %s | cni.Plugin %s",
		d.class, cmp.Or(d.command, "no command"), d.skel, d.adapted, d.typed)
}

func sorted(found map[difference]testCase) []difference {
	return slices.SortedFunc(maps.Keys(found), func(a, b difference) int {
		return strings.Compare(a.String(), b.String())
	})
}

// compare calls every case on all sides and returns the simplest case of each difference.
func (w world) compare(t *testing.T, cases []testCase) map[difference]testCase {
	b, dir := newBench(t), executables(t)
	found := map[difference]testCase{}
	for _, c := range cases {
		x := w.call(c)
		run := func(s side) outcome {
			if c.exits() {
				return execute(t, dir, s, x)
			}
			return b.call(t, s, x)
		}
		skel, adapted := run(sideSkel), run(sideAdapted)
		typed := adapted
		expressible := !adapted.ran || !isAboutPrinting(c)
		if expressible {
			typed = run(sideTyped)
		}
		for _, ours := range []outcome{adapted, typed} {
			if fault := ours.fault(x.stdin); fault != "" && !c.exits() {
				t.Errorf("%s: %s", c, fault)
			}
			if exists := slices.Contains(cni.SupportedVersions(), configured(x.stdin, "0.1.0")); exists &&
				skel.code == ours.code && skel.words != ours.words {
				t.Errorf("%s: the words are %q, skel's are %q", c, ours.words, skel.words)
			}
		}
		if skel.same(adapted) && skel.same(typed) {
			continue
		}
		k, ok := explain(c, skel, adapted, typed)
		if !ok {
			t.Errorf("a difference of no class: %s\n%s %+v\n%s %+v\n%s %+v",
				c, sideSkel, skel, sideAdapted, adapted, sideTyped, typed)
			continue
		}
		d := difference{k.title, c.command, skel.text(x.stdin), adapted.text(x.stdin), typed.text(x.stdin)}
		if !expressible {
			d.typed = "—"
		}
		if _, seen := found[d]; !seen {
			found[d] = c
		}
	}
	return found
}

func explain(c testCase, skel, adapted, typed outcome) (class, bool) {
	ours := adapted
	if skel.same(adapted) {
		ours = typed
	}
	for _, k := range classes() {
		if k.explains(c, skel, ours) {
			return k, true
		}
	}
	return class{}, false
}

// same compares the common values: skel's errors have no version.
func (o outcome) same(other outcome) bool {
	o.words, other.words = "", ""
	if o.code != "" && other.code != "" {
		o.version, other.version = "", ""
	}
	return o == other
}

// fault returns the fault of an outcome of this package, independently of skel.
func (o outcome) fault(stdin string) string {
	switch {
	case o.junk || o.documents > 1:
		return "standard output is not one document"
	case (o.exit == 0) != (o.code == ""):
		return "the exit status contradicts the document"
	case o.code != "" && o.version != configured(stdin, "1.1.0") && o.version != "1.1.0":
		return "the error has the wrong version " + o.version
	}
	return ""
}

// configured returns the version of a configuration.
func configured(stdin, fallback string) string {
	var config struct{ CNIVersion string }
	if json.Unmarshal([]byte(stdin), &config) != nil || config.CNIVersion == "" {
		return fallback
	}
	return config.CNIVersion
}

// text returns an outcome in words.
func (o outcome) text(stdin string) string {
	text := "nothing"
	switch {
	case o.documents > 1:
		text = fmt.Sprintf("%d documents", o.documents)
	case o.junk:
		text = "no JSON"
	case o.code != "":
		text = "error " + o.code
	case strings.Contains(o.result, "supportedVersions") && o.version == configured(stdin, "1.1.0"):
		text = "versions"
	case strings.Contains(o.result, "supportedVersions"):
		text = "versions, as 1.1.0"
	case o.result != "" && o.version != configured(stdin, "0.1.0"):
		text = "a result of another version"
	case o.result != "":
		text = "a result"
	}
	text = fmt.Sprintf("exit %d: %s", o.exit, text)
	if o.ran {
		text += "; ran"
	}
	return text
}

// testProcesses checks that the bench behaves like processes: it executes one call of each
// class.
func (w world) testProcesses(t *testing.T, found map[difference]testCase) {
	b, dir := newBench(t), executables(t)
	done := map[string]bool{}
	for _, d := range sorted(found) {
		c := found[d]
		if done[d.class] || c.exits() {
			continue
		}
		done[d.class] = true
		x := w.call(c)
		for _, s := range sides() {
			assert.Equal(t, b.call(t, s, x), execute(t, dir, s, x), "%s %s", s, c)
		}
	}
}

// A side is one way to build a plugin from the subject.
type side string

const (
	sideSkel    side = "skel"
	sideAdapted side = "fromskel"
	sideTyped   side = "cni.Plugin"
)

func sides() []side { return []side{sideSkel, sideAdapted, sideTyped} }

// TestMain makes the test binary an executable of each side, each stage of the migration and two more plugins,
// depending on the name under which it is executed.
func TestMain(m *testing.M) {
	switch side(filepath.Base(os.Args[0])) {
	case sideSkel:
		skel.PluginMainFuncs(subjectFuncs(), version.All, "about")
	case sideAdapted:
		fromskel.Main(subjectFuncs(), version.All, "about")
	case sideTyped:
		cni.Main(typedSubject().Handler())
	case "device":
		mainDevice()
	case "locked":
		mainLocked()
	default:
		if stage, ok := stages()[filepath.Base(os.Args[0])]; ok {
			stage()
			return
		}
		os.Exit(m.Run())
	}
}

// call is the input of a plugin from a runtime.
type call struct {
	env   []string
	stdin string
	dir   string // instead of stdin: a directory, which cannot be read
}

// open is the standard input of the call.
func (c call) open(t *testing.T) io.Reader {
	t.Helper()
	if c.dir == "" {
		return strings.NewReader(c.stdin)
	}
	dir, err := os.Open(c.dir)
	require.NoError(t, err)
	t.Cleanup(func() { dir.Close() })
	return dir
}

// outcome is the result of a call for a runtime, without the wording of most errors.
type outcome struct {
	exit      int
	documents int    // on standard output
	junk      bool   // includes text that is not JSON
	code      string // of the last error document
	version   string // cniVersion of the last document
	result    string // the last result document, in one form
	ran       bool   // whether the callback or function ran
	words     string // text for a command that the version does not have, which callers compare
}

func outcomeOf(exit int, stdout, stderr []byte) outcome {
	o := outcome{exit: exit, ran: bytes.Contains(stderr, []byte("ran "))}
	decoder := json.NewDecoder(bytes.NewReader(stdout))
	decoder.UseNumber()
	for {
		var document map[string]any
		err := decoder.Decode(&document)
		if errors.Is(err, io.EOF) {
			return o
		}
		if err != nil {
			o.junk = true
			return o
		}
		o.documents++
		o.version, _ = document["cniVersion"].(string)
		if code, ok := document["code"]; ok {
			o.code = fmt.Sprint(code)
			if text := fmt.Sprint(document["msg"]); strings.HasPrefix(text, "config version does not allow") {
				o.words = text + fmt.Sprint(document["details"])
			}
			continue
		}
		if dns, ok := document["dns"].(map[string]any); ok && len(dns) == 0 {
			delete(document, "dns") // skel's results have an empty one before 1.0.0
		}
		canonical, _ := json.Marshal(document)
		o.result = string(canonical)
	}
}

// bench runs calls in this process, where the three sides share the resources of the process:
// the environment and the standard files, which it replaces.
type bench struct {
	stdin, stdout, stderr *os.File
}

// newBench replaces the standard files until the test ends.
func newBench(t *testing.T) *bench {
	t.Helper()
	file := func(name string) *os.File {
		f, err := os.Create(filepath.Join(t.TempDir(), name))
		require.NoError(t, err)
		return f
	}
	b := &bench{stdin: file("stdin"), stdout: file("stdout"), stderr: file("stderr")}
	stdin, stdout, stderr := os.Stdin, os.Stdout, os.Stderr
	os.Stdin, os.Stdout, os.Stderr = b.stdin, b.stdout, b.stderr
	t.Cleanup(func() { os.Stdin, os.Stdout, os.Stderr = stdin, stdout, stderr })
	for _, variable := range variables() {
		t.Setenv(variable, "") // puts it back at the end
	}
	return b
}

// call runs one call on one side.
func (b *bench) call(t *testing.T, s side, c call) outcome {
	t.Helper()
	for _, f := range []*os.File{b.stdin, b.stdout, b.stderr} {
		b.empty(t, f)
	}
	for _, variable := range variables() { // skel makes no difference between empty and absent
		require.NoError(t, os.Setenv(variable, valueOf(c.env, variable)))
	}
	var stdout bytes.Buffer
	process := cni.Process{Env: c.env, Stdin: c.open(t), Stdout: &stdout}
	exit := 0
	switch s {
	case sideAdapted:
		exit = process.Run(context.Background(), fromskel.Plugin[struct{}](subjectFuncs(), version.All, "about").Handler())
	case sideTyped:
		exit = process.Run(context.Background(), typedSubject().Handler())
	case sideSkel:
		_, err := b.stdin.WriteAt([]byte(c.stdin), 0)
		require.NoError(t, err)
		if dir, ok := process.Stdin.(*os.File); ok {
			os.Stdin = dir
		}
		exit = runSkel()
		os.Stdin = b.stdin
		stdout.Write(b.content(t, b.stdout))
	}
	return outcomeOf(exit, stdout.Bytes(), b.content(t, b.stderr))
}

// runSkel is skel.PluginMainFuncs without the end of the process.
func runSkel() (exit int) {
	defer func() {
		if recover() != nil {
			exit = 2 // as the runtime of Go ends a process
		}
	}()
	if e := skel.PluginMainFuncsWithError(subjectFuncs(), version.All, "about"); e != nil {
		_ = e.Print()
		return 1
	}
	return 0
}

func (b *bench) empty(t *testing.T, f *os.File) {
	t.Helper()
	require.NoError(t, f.Truncate(0))
	_, err := f.Seek(0, io.SeekStart)
	require.NoError(t, err)
}

func (b *bench) content(t *testing.T, f *os.File) []byte {
	t.Helper()
	_, err := f.Seek(0, io.SeekStart)
	require.NoError(t, err)
	content, err := io.ReadAll(f)
	require.NoError(t, err)
	return content
}

// execute runs one call in a process of its own.
func execute(t *testing.T, dir string, s side, c call) outcome {
	t.Helper()
	cmd := exec.Command(filepath.Join(dir, string(s)))
	cmd.Env = append([]string{"GORACE=atexit_sleep_ms=0"}, c.env...) // a race-enabled binary sleeps at its end
	cmd.Stdin = c.open(t)
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil {
		require.ErrorAs(t, err, &exit)
	}
	return outcomeOf(cmd.ProcessState.ExitCode(), stdout.Bytes(), stderr.Bytes())
}

// executables links the test binary under the name of each side.
func executables(t *testing.T) (dir string) {
	t.Helper()
	self, err := os.Executable()
	require.NoError(t, err)
	dir = t.TempDir()
	for _, s := range sides() {
		require.NoError(t, os.Symlink(self, filepath.Join(dir, string(s))))
	}
	return dir
}

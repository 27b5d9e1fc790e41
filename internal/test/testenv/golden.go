package testenv

import (
	"flag"
	"os"
	"strings"
	"testing"
)

// Updating reports whether the test runs with -update, and so rewrites golden files and sections of documents. Other
// modules link this package through cni/cnitest and may have such a flag, so the test's package declares it:
//
//	var _ = flag.Bool("update", false, "rewrite the golden files")
func Updating() bool {
	f := flag.Lookup("update")
	return f != nil && f.Value.String() == "true"
}

// Golden compares a text with a file, or writes it there if the test is [Updating].
func Golden(t testing.TB, file, got string) {
	t.Helper()
	if Updating() {
		write(t, file, got)
		return
	}
	compare(t, file, read(t, file), got)
}

// GoldenSection is [Golden] for a [Section] of a document.
func GoldenSection(t testing.TB, document, begin, end, got string) {
	t.Helper()
	want, replace := Section(t, document, begin, end)
	if Updating() {
		replace(got)
		return
	}
	compare(t, document, want, got)
}

// Section returns the text between two marks of a document, and a function that replaces it.
func Section(t testing.TB, document, begin, end string) (text string, replace func(text string)) {
	t.Helper()
	before, rest, ok := strings.Cut(read(t, document), begin)
	text, after, ok2 := strings.Cut(rest, end)
	if !ok || !ok2 {
		t.Fatalf("%s has no section between the marks; add\n%s%s", document, begin, end)
	}
	return text, func(text string) { write(t, document, before+begin+text+end+after) }
}

// compare reports the first line that differs.
func compare(t testing.TB, file, want, got string) {
	t.Helper()
	for want != got {
		wantLine, wantRest, _ := strings.Cut(want, "\n")
		gotLine, gotRest, _ := strings.Cut(got, "\n")
		if wantLine != gotLine || wantRest == "" || gotRest == "" {
			t.Fatalf("%s differs; run the test with -update if that is intended\nwant: %.400q\n got: %.400q", file, want, got)
		}
		want, got = wantRest, gotRest
	}
}

func read(t testing.TB, file string) string {
	t.Helper()
	content, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

func write(t testing.TB, file, content string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

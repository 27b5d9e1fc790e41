package datapathtest

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Compile is like [CompileObject], and reads the object.
func Compile(t testing.TB, source string, flags ...string) *ebpf.CollectionSpec {
	t.Helper()
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(CompileObject(t, source, flags...)))
	if err != nil {
		t.Fatalf("compile %s: read object: %v", source, err)
	}
	return spec
}

// CompileObject compiles a C file with clang, with BTF, and returns the ELF object, as an extension's Server.Object
// needs it. The flags are added to clang's arguments. The file may include the machine's headers, such as
// <linux/bpf.h> and <bpf/bpf_helpers.h>, which on Debian and Ubuntu are in linux-libc-dev and libbpf-dev.
//
// An error or a warning fails the test with clang's message. If clang is not installed, the test is skipped. An edit of
// the file or its headers invalidates a cached result.
func CompileObject(t testing.TB, source string, flags ...string) []byte {
	t.Helper()
	clang := testenv.Tool(t, "clang")

	path := filepath.Join(t.TempDir(), filepath.Base(source)+".o")
	args := slices.Concat(
		[]string{"-target", "bpf", "-mcpu=v3", "-O2", "-g", "-Wall", "-Werror", "-c", source, "-o", path},
		flags, architectureHeaders(t, clang), []string{"-MD", "-MF", path + ".d"},
	)
	if out, err := exec.CommandContext(t.Context(), clang, args...).CombinedOutput(); err != nil {
		t.Fatalf("compile %s: %v\n%s", source, err, out)
	}

	if err := statInputs(path + ".d"); err != nil {
		t.Fatalf("compile %s: %v", source, err)
	}

	object, err := os.ReadFile(path)
	if err != nil {
		t.Fatalf("compile %s: %v", source, err)
	}
	return object
}

// architectureHeaders returns the flags that let the kernel's headers find <asm/types.h>. Debian and Ubuntu keep it in
// a directory for the machine's architecture, which clang does not search for the target bpf.
func architectureHeaders(t testing.TB, clang string) []string {
	machine, _ := exec.CommandContext(t.Context(), clang, "-dumpmachine").Output() // the compiler's run reports a fault
	architecture, _, _ := strings.Cut(string(machine), "-")

	var flags []string
	found, _ := filepath.Glob("/usr/include/" + architecture + "-linux-*/asm")
	for _, dir := range found {
		flags = append(flags, "-idirafter", filepath.Dir(dir))
	}
	return flags
}

// statInputs shows the files in clang's dependency list to Go's test cache, which sees only what this process accesses.
func statInputs(list string) error {
	rule, err := os.ReadFile(list)
	unescape := strings.NewReplacer(`\ `, " ", `\#`, "#", "$$", "$")
	for _, word := range regexp.MustCompile(`(\\ |\S)+`).FindAllString(string(rule), -1) {
		_, _ = os.Stat(unescape.Replace(word)) // the rule's target and line continuations are not files
	}
	return err
}

package testenv

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cnikit/cnikit/internal/flock"
)

// Build builds a main package of this module without cgo and returns the path of the
// executable. pkg is an import path, or relative to the test's directory. The executable
// is cached in the user's cache directory, where the go command checks whether it is up
// to date: only the first build of a version links, for all test processes, and an
// incomplete executable is never visible.
func Build(t testing.TB, pkg string) string {
	t.Helper()
	built := buildPrograms(t, programKey(t, pkg), ".", nil, pkg)
	if len(built) != 1 {
		t.Fatalf("build %s: want one executable, have %q", pkg, built)
	}
	return built[0]
}

// BuildTest builds the test binary of the package under test without cgo, so that it is
// static and runs in a guest, and returns its path. The binary is cached as in [Build].
func BuildTest(t testing.TB) string {
	t.Helper()
	dir, done := buildDir(t, "tests of "+programKey(t, "."))
	defer done()
	path := filepath.Join(dir, "tests")
	build := exec.Command(Tool(t, "go"), "test", "-c", "-o", path, ".")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the test binary: %v\n%s", err, out)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatal("build the test binary: the package has no tests")
	}
	return path
}

// Peers builds programs of other projects, which the module internal/test/interop pins, without
// cgo, and returns the directory that contains them under their own names. They are
// cached as in [Build].
func Peers(t testing.TB, pkgs ...string) string {
	t.Helper()
	peers := filepath.Dir(above(t, filepath.Join("internal", "test", "interop", "go.mod")))
	env := []string{Toolchain()}
	return filepath.Dir(buildPrograms(t, peers+" "+strings.Join(pkgs, " "), peers, env, pkgs...)[0])
}

// Toolchain returns the setting of GOTOOLCHAIN, as KEY=VALUE, for a go command in a nested module, which may need a
// newer Go than the installed one. A version that the user has named wins, as in scripts/toolchain.sh.
func Toolchain() string {
	out, _ := exec.Command("go", "env", "GOTOOLCHAIN").Output() // the caller's own go command reports a fault
	if setting := strings.TrimSpace(string(out)); strings.HasPrefix(setting, "go") {
		return "GOTOOLCHAIN=" + setting
	}
	return "GOTOOLCHAIN=auto"
}

// LastRelease returns the tag or commit that this one is upgraded from, and rolled back to.
func LastRelease(t testing.TB) string {
	t.Helper()
	list := exec.Command(above(t, filepath.Join("scripts", "releases.sh")))
	list.Stderr = t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatalf("list the releases, which needs a clone: %v", err)
	}

	all := strings.Fields(string(out))
	return all[len(all)-1]
}

// Released runs a shell script in the tree of the [LastRelease], and returns $BIN, into which the script has built
// programs. $TESTS is the test's directory. The programs are cached as in [Build].
func Released(t testing.TB, script string) string {
	t.Helper()
	commit := LastRelease(t)
	dir, done := buildDir(t, commit+" "+script)
	defer done()

	bin := filepath.Join(dir, "bin")
	if present, _ := os.ReadDir(bin); trusted(dir) && len(present) > 0 {
		return bin
	}

	const unpack = `TESTS=$PWD; rm -rf "$0"; mkdir -p "$0" "$BIN"; git -C "$1" archive "$2" | tar -xC "$0"; cd "$0"; `
	build := exec.Command("sh", "-ec", unpack+script, filepath.Join(dir, "tree"), filepath.Dir(above(t, "go.mod")), commit)
	build.Env = append(os.Environ(), "BIN="+bin, "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build %s, which needs a clone with the whole history (git fetch --unshallow): %v\n%s", commit, err, out)
	}

	upToDate.Store(dir, true)
	return bin
}

// These variables let one machine build the programs for the tests of another, which shares its cache.
const (
	// AlsoBuildVariable names a further GOARCH for which [Build] and [Peers] build.
	AlsoBuildVariable = "CNIKIT_ALSO_BUILD"
	// PrebuiltVariable makes them trust the cache while it is set.
	PrebuiltVariable = "CNIKIT_PREBUILT"
)

// buildPrograms builds programs into the directory of a key, and returns their paths.
func buildPrograms(t testing.TB, key, from string, env []string, pkgs ...string) []string {
	t.Helper()
	buildFor := func(arch string) []string {
		t.Helper()
		dir, done := buildDir(t, arch+" "+key)
		defer done()

		buildOnce(t, dir, from, append([]string{"GOARCH=" + arch}, env...), pkgs...)
		built, err := filepath.Glob(filepath.Join(dir, "*"))
		if err != nil || len(built) == 0 {
			t.Fatalf("build %s: no executable in %s (%v)", strings.Join(pkgs, " "), dir, err)
		}
		return built
	}

	if arch := os.Getenv(AlsoBuildVariable); arch != "" {
		buildFor(arch)
	}
	return buildFor(runtime.GOARCH)
}

// upToDate has the directories that this process has built into.
var upToDate sync.Map //nolint:gochecknoglobals // tests do not share another value

// trusted reports whether the programs in a directory need no check by the go command.
func trusted(dir string) bool {
	_, built := upToDate.Load(dir)
	return built || os.Getenv(PrebuiltVariable) != ""
}

// buildOnce builds programs into dir, unless this process has done so: the go command needs up to a second
// to find that a program is up to date. The linker omits debug information, which takes half of its time.
func buildOnce(t testing.TB, dir, from string, env []string, pkgs ...string) {
	t.Helper()
	if present, _ := os.ReadDir(dir); trusted(dir) && len(present) == len(pkgs) {
		return
	}
	build := exec.Command(Tool(t, "go"),
		append([]string{"build", "-C", from, "-ldflags=-w", "-o", dir + string(filepath.Separator)}, pkgs...)...)
	build.Env = append(append(os.Environ(), "CGO_ENABLED=0", "GOGC=400"), env...) // memory for speed
	if out, err := build.CombinedOutput(); err != nil {
		Downloads(t, string(out))
		t.Fatalf("build %s: %v\n%s", strings.Join(pkgs, " "), err, out)
	}
	openSources(t, from, build.Env, pkgs)
	upToDate.Store(dir, true)
}

// sourcesFormat makes "go list" print the directory and the files of each package that can be edited.
const sourcesFormat = `{{if and .Module (not (or .Module.Replace .Module).Version)}}
	{{- println .Dir}}{{println .Module.GoMod}}
	{{- range .GoFiles}}{{$.Dir}}/{{println .}}{{end}}
	{{- range .EmbedFiles}}{{$.Dir}}/{{println .}}{{end}}
{{- end}}`

// openSources makes the sources of programs inputs of the test. "go test" repeats a cached result until the test binary
// changes, or a file that the test's own process has opened.
func openSources(t testing.TB, from string, env, pkgs []string) {
	t.Helper()
	list := exec.Command(Tool(t, "go"), append([]string{"list", "-C", from, "-deps", "-f", sourcesFormat}, pkgs...)...)
	list.Env = env
	out, listErr := list.Output()
	work, workErr := os.Getwd()
	resolved, linkErr := filepath.EvalSymlinks(work)
	if err := errors.Join(listErr, workErr, linkErr); err != nil {
		t.Fatalf("list the sources of %s: %v", strings.Join(pkgs, " "), err)
	}

	for path := range strings.SplitSeq(string(out), "\n") {
		// The cache ignores paths that don't start in the test's module, so reach a replaced module through "..".
		if relative, err := filepath.Rel(resolved, path); err == nil {
			path = work + string(filepath.Separator) + relative
		}
		if file, err := os.Open(path); err == nil {
			_ = file.Close()
		}
	}
}

// programKey returns the same text for a package in all tests of a module, so that they share its executable.
func programKey(t testing.TB, pkg string) string {
	t.Helper()
	if strings.HasPrefix(pkg, ".") {
		dir, err := filepath.Abs(pkg)
		if err != nil {
			t.Fatalf("build %s: %v", pkg, err)
		}
		return dir
	}
	goMod := above(t, "go.mod")
	text, _ := os.ReadFile(goMod) // the go command reports a fault
	if module := regexp.MustCompile(`(?m)^module\s+(\S+)`).FindSubmatch(text); module != nil {
		if rest, own := strings.CutPrefix(pkg, string(module[1])+"/"); own {
			return filepath.Join(filepath.Dir(goMod), rest)
		}
	}
	return goMod + " " + pkg
}

// above returns the path of a file in the test's directory, or in the nearest directory above it.
func above(t testing.TB, name string) string {
	t.Helper()
	dir, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for {
		if _, err := os.Stat(filepath.Join(dir, name)); err == nil {
			return filepath.Join(dir, name)
		}
		if dir == filepath.Dir(dir) {
			t.Fatalf("no directory above the test's has %s", name)
		}
		dir = filepath.Dir(dir)
	}
}

// buildDir returns the directory that contains only the executables of a key. The caller has
// exclusive use of it until done: the go command creates temporary files beside the
// executable, and of two concurrent builds the second would replace the result of the
// first, which may already be running.
func buildDir(t testing.TB, key string) (dir string, done func()) {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = os.TempDir()
	}
	sum := sha256.Sum256([]byte(key))
	dir = filepath.Join(cache, "cnikit", "testenv", hex.EncodeToString(sum[:8]))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatalf("build %s: %v", key, err)
	}
	lock, err := flock.Lock(t.Context(), 100*time.Millisecond, func() (*os.File, error) { return os.Open(dir) })
	if err != nil {
		t.Fatalf("build %s: %v", key, err)
	}
	return dir, func() { flock.Unlock(lock) }
}

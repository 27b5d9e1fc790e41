package archtest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

const modulePath = "github.com/cnikit/cnikit"

// tree is the parsed source of a module, without its nested modules.
type tree struct {
	fset     *token.FileSet
	packages []*pkg // sorted by path
}

// pkg is one directory, with the files for all platforms.
type pkg struct {
	path  string // relative to the module: "cni/chain"
	files []*file
}

type file struct {
	name string // relative to the module: "cni/chain/list.go"
	ast  *ast.File
	test bool
}

// load reads the module whose root is fsys.
func load(fsys fs.FS) (*tree, error) {
	t := &tree{fset: token.NewFileSet()}
	byPath := map[string]*pkg{}
	err := fs.WalkDir(fsys, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && skipDir(fsys, name):
			return fs.SkipDir
		case entry.IsDir() || path.Ext(name) != ".go":
			return nil
		}
		src, err := fs.ReadFile(fsys, name)
		if err != nil {
			return err
		}
		parsed, err := parser.ParseFile(t.fset, name, src, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		dir := path.Dir(name)
		if byPath[dir] == nil {
			byPath[dir] = &pkg{path: dir}
			t.packages = append(t.packages, byPath[dir])
		}
		byPath[dir].files = append(byPath[dir].files, &file{name, parsed, strings.HasSuffix(name, "_test.go")})
		return nil
	})
	slices.SortFunc(t.packages, func(a, b *pkg) int { return strings.Compare(a.path, b.path) })
	return t, err
}

// skipDir reports whether a directory has no source of the module: dot directories, the
// output of make, data of tests and nested modules.
func skipDir(fsys fs.FS, name string) bool {
	if name == "." {
		return false
	}
	_, err := fs.Stat(fsys, path.Join(name, "go.mod"))
	base := path.Base(name)
	return err == nil || name == "bin" || base == "testdata" || strings.HasPrefix(base, ".")
}

// each calls visit with every file.
func (t *tree) each(visit func(*pkg, *file)) {
	for _, p := range t.packages {
		for _, f := range p.files {
			visit(p, f)
		}
	}
}

// at renders a finding with its place.
func (t *tree) at(pos token.Pos, what string) string {
	where := t.fset.Position(pos)
	where.Column = 0
	return where.String() + ": " + what
}

// command reports whether p is a program.
func (p *pkg) command() bool {
	return slices.ContainsFunc(p.files, func(f *file) bool { return f.ast.Name.Name == "main" })
}

// public reports whether other modules may import p.
func (p *pkg) public() bool {
	if p.path == "." { // it only has the map of the packages
		return false
	}
	return !p.command() && !strings.Contains("/"+p.path, "/internal/") && !strings.HasPrefix(p.path, "examples/")
}

// imported returns the name by which f refers to the package with importPath, or "".
func (f *file) imported(importPath string) string {
	for _, spec := range f.ast.Imports {
		if strings.Trim(spec.Path.Value, `"`) != importPath {
			continue
		}
		if spec.Name != nil {
			return spec.Name.Name
		}
		return path.Base(importPath)
	}
	return ""
}

// root returns the directory of the module.
func root(t testing.TB) string {
	t.Helper()
	dir, err := filepath.Abs("../../..")
	require.NoError(t, err)
	return dir
}

// source returns this module's tree.
func source(t testing.TB) *tree {
	t.Helper()
	dir := root(t)
	parsed.Do(func() { parsed.tree, parsed.err = load(os.DirFS(dir)) })
	src, err := parsed.tree, parsed.err
	require.NoError(t, err)
	require.NotEmpty(t, src.packages, "no package was read: the other checks would look at nothing")
	return src
}

// sample returns the tree of the given files.
func sample(t testing.TB, files map[string]string) *tree {
	t.Helper()
	fsys := fstest.MapFS{}
	for name, content := range files {
		fsys[name] = &fstest.MapFile{Data: []byte(content)}
	}
	src, err := load(fsys)
	require.NoError(t, err)
	return src
}

// report fails the test with each finding.
func report(t testing.TB, findings []string) {
	t.Helper()
	slices.Sort(findings)
	for _, finding := range findings {
		t.Error(finding)
	}
}

func TestLoad(t *testing.T) {
	src := sample(t, map[string]string{
		"go.mod":                          "module m",
		"cni/chain/list.go":               "package chain",
		"cni/chain/a_test.go":             "package chain_test",
		"cni/testdata/x.go":               "package x",
		"internal/test/interop/go.mod":    "module p",
		"internal/test/interop/deep/p.go": "package p",
		"bin/generated.go":                "package b",
		".cache/x.go":                     "package c",
		".git":                            "gitdir: elsewhere",
	})
	require.Len(t, src.packages, 1)
	require.Equal(t, "cni/chain", src.packages[0].path)
	require.Len(t, src.packages[0].files, 2)
}

// parsed is the source of the module, which all tests share and do not change.
var parsed struct {
	sync.Once
	tree *tree
	err  error
}

package archtest

import (
	"go/ast"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// hiddenEffects finds if and switch statements whose initializer does more than declare variables or call a function
// for its error.
func hiddenEffects(src *tree) (faults []string) {
	src.each(func(_ *pkg, f *file) {
		ast.Inspect(f.ast, func(n ast.Node) bool {
			var init ast.Stmt
			switch s := n.(type) {
			case *ast.IfStmt:
				init = s.Init
			case *ast.SwitchStmt:
				init = s.Init
			}
			if init != nil && !plainInitializer(init) {
				faults = append(faults, src.at(n.Pos(), "the initializer hides a side effect: give it a line of its own"))
			}
			return true
		})
	})
	return faults
}

func plainInitializer(init ast.Stmt) bool {
	a, ok := init.(*ast.AssignStmt)
	if !ok {
		return false
	}
	last, _ := a.Lhs[len(a.Lhs)-1].(*ast.Ident)
	checked := last != nil && (last.Name == "err" || last.Name == "ok") && len(a.Rhs) == 1
	return a.Tok == token.DEFINE || a.Tok == token.ASSIGN && checked
}

func TestInitializersHideNoSideEffect(t *testing.T) {
	report(t, hiddenEffects(source(t)))
	assert.Len(t, hiddenEffects(sample(t, map[string]string{"a/a.go": `package a
		func f() {
			if n++; n > 1 {}
			if all = append(all, 1); full {}
			if err := g(); err != nil {}
			if n, err = g(); err != nil {}
		}`})), 2)
}

// findingCodes returns the values of the constants whose names begin with "code" or "Code".
func findingCodes(src *tree) (codes []string) {
	name := regexp.MustCompile(`^[cC]ode[A-Z]`)
	src.each(func(_ *pkg, f *file) {
		ast.Inspect(f.ast, func(n ast.Node) bool {
			spec, ok := n.(*ast.ValueSpec)
			if !ok || f.test || len(spec.Values) != 1 || !name.MatchString(spec.Names[0].Name) {
				return true
			}
			if value, ok := spec.Values[0].(*ast.BasicLit); ok && value.Kind == token.STRING {
				codes = append(codes, strings.Trim(value.Value, `"`))
			}
			return true
		})
	})
	slices.Sort(codes)
	return slices.Compact(codes)
}

// A released code must stay, so the page also guards against a rename.
func TestFindingCodesAreDocumented(t *testing.T) {
	page, err := os.ReadFile(filepath.Join(root(t), "docs/run/troubleshooting.md"))
	require.NoError(t, err)
	var documented []string
	for _, row := range htmlAnchor.FindAllSubmatch(page, -1) {
		documented = append(documented, string(row[1]))
	}
	assert.ElementsMatch(t, findingCodes(source(t)), documented)
}

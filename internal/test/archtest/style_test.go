package archtest

import (
	"go/ast"
	"go/token"
	"testing"

	"github.com/stretchr/testify/assert"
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

package archtest

import (
	"flag"
	"fmt"
	"go/ast"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

var _ = flag.Bool("update", false, "rewrite the generated part of the page of finding codes")

func stringLiteral(e ast.Expr) string {
	if literal, ok := e.(*ast.BasicLit); ok && literal.Kind == token.STRING {
		return strings.Trim(literal.Value, `"`)
	}
	return ""
}

// codeTable returns the constants of internal/codes by name, and the whole table as Markdown.
func codeTable(t *testing.T) (map[string]string, string) {
	byName := map[string]string{}
	var page strings.Builder
	source(t).each(func(p *pkg, f *file) {
		if p.path != "internal/codes" {
			return
		}
		for _, decl := range f.ast.Decls {
			block := decl.(*ast.GenDecl)
			fmt.Fprintf(&page, "\n## %s\n| code | meaning |\n|---|---|\n", block.Doc.Text())
			for _, spec := range block.Specs {
				row := spec.(*ast.ValueSpec)
				code := stringLiteral(row.Values[0])
				meaning := strings.TrimSpace(row.Comment.Text())
				require.NotEmpty(t, meaning, "the meaning of %s", code)

				byName[row.Names[0].Name] = code
				fmt.Fprintf(&page, "| <a id=%q></a>`%[1]s` | %s |\n", code, meaning)
			}
		}
	})
	return byName, page.String()
}

// A released code must stay, so the page also guards against a rename.
func TestFindingCodesAreDocumented(t *testing.T) {
	const marker = "<!-- The rest is generated from internal/codes. -->\n"
	path := filepath.Join(root(t), "docs/reference/finding-codes.md")
	page, err := os.ReadFile(path)
	require.NoError(t, err)

	written, _, _ := strings.Cut(string(page), marker)
	_, generated := codeTable(t)
	testenv.Golden(t, path, written+marker+generated)
}

func TestFindingCodesComeFromTheTable(t *testing.T) {
	table, _ := codeTable(t)
	src := source(t)
	used := map[string]bool{}
	codeName := regexp.MustCompile(`^([cC]ode[A-Z]|Code$)`)

	src.each(func(p *pkg, f *file) {
		if f.test {
			return
		}
		literal := func(name, value ast.Expr) {
			if code := stringLiteral(value); code != "" && codeName.MatchString(fmt.Sprint(name)) {
				assert.True(t, strings.HasPrefix(p.path, "examples/"), src.at(value.Pos(), "declare it in internal/codes"))
				used[code] = true
			}
		}
		ast.Inspect(f.ast, func(node ast.Node) bool {
			switch n := node.(type) {
			case *ast.SelectorExpr:
				if code := table[n.Sel.Name]; code != "" && fmt.Sprint(n.X) == "codes" {
					used[code] = true
				}
			case *ast.KeyValueExpr:
				literal(n.Key, n.Value)
			case *ast.ValueSpec:
				for i, value := range n.Values {
					literal(n.Names[i], value)
				}
			}
			return true
		})
	})
	assert.ElementsMatch(t, slices.Collect(maps.Values(table)), slices.Collect(maps.Keys(used)))
}

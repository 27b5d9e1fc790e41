package archtest

import (
	"fmt"
	"go/ast"
	"go/doc"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPackagesExplainThemselves(t *testing.T) {
	report(t, checkDocs(source(t)))
}

// checkDocs finds packages without a package comment in doc.go or in the file with their name, and public
// packages without an example. Programs may have their comment in any file.
func checkDocs(src *tree) []string {
	var findings []string
	for _, p := range src.packages {
		want, where := "Package "+path.Base(path.Join(modulePath, p.path))+" ", "doc.go"
		if p.command() {
			want, where = "Command ", ""
		}
		if !documented(p, want, where) {
			findings = append(findings, fmt.Sprintf("%s: no comment that begins with %q above its package clause%s: "+
				"describe its purpose, its limits, and where to start", p.path, want, in(where)))
		}
		if p.public() && !exemplary(p) {
			findings = append(findings, p.path+": no Example: show the shortest useful program")
		}
	}
	return findings
}

func in(where string) string {
	if where == "" {
		return ""
	}
	return " in " + where
}

func documented(p *pkg, want, where string) bool {
	for _, f := range p.files {
		name := path.Base(f.name)
		if f.test || where != "" && name != where && name != path.Base(p.path)+".go" {
			continue
		}
		if strings.HasPrefix(f.ast.Doc.Text(), want) {
			return true
		}
	}
	return false
}

func exemplary(p *pkg) bool {
	var tests []*ast.File
	for _, f := range p.files {
		if f.test {
			tests = append(tests, f.ast)
		}
	}
	return len(doc.Examples(tests...)) > 0
}

func TestDocsCheckFindsFaults(t *testing.T) {
	const example = "package ipam_test\nfunc Example() {\nfmt.Println(1)\n// Output: 1\n}\n"
	good := map[string]string{
		"ipam/doc.go":          "// Package ipam gives out addresses.\npackage ipam\n",
		"ipam/example_test.go": example,
	}
	with := func(name, src string) map[string]string {
		files := map[string]string{name: src}
		for n, s := range good {
			if _, ok := files[n]; !ok {
				files[n] = s
			}
		}
		return files
	}
	tests := []struct {
		name  string
		files map[string]string
		want  string
	}{
		{"good", good, ""},
		{"no comment", with("ipam/doc.go", "package ipam"), "no comment"},
		{"comment of another", with("ipam/doc.go", "// Package ipal is.\npackage ipam"), "no comment"},
		{"comment elsewhere", with("ipam/doc.go", "package ipam\n// Package ipam is.\n"), "no comment"},
		{"no example", with("ipam/example_test.go", "package ipam_test"), "no Example"},
		{"example that only compiles", with("ipam/example_test.go", strings.Replace(example, "// Output: 1", "", 1)), ""},
		{"internal without comment", with("internal/kernel/nl/nl.go", "package nl"), "internal/kernel/nl: no comment"},
		{"internal needs no example", with("internal/kernel/nl/doc.go", "// Package nl talks.\npackage nl"), ""},
		{"file with the name", with("internal/kernel/nl/nl.go", "// Package nl talks.\npackage nl"), ""},
		{"another file", with("internal/nl/link.go", "// Package nl talks.\npackage nl"), "internal/nl: no comment"},
		{"program", with("examples/lab/main.go", "// Command lab runs.\npackage main"), ""},
		{"program without comment", with("examples/lab/main.go", "package main"), "examples/lab: no comment"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			findings := checkDocs(sample(t, tt.files))
			if tt.want == "" {
				assert.Empty(t, findings)
				return
			}
			require.Len(t, findings, 1)
			assert.Contains(t, findings[0], tt.want)
		})
	}
}

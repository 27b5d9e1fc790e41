package archtest

import (
	"go/ast"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/advice"
)

// textFiles returns the contents of the repository's text files, by their paths from its root.
func textFiles(t *testing.T) map[string]string {
	module := os.DirFS(root(t))
	files := map[string]string{}
	err := fs.WalkDir(module, ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case slices.Contains([]string{".git", ".cache", "bin", "dist"}, name) && d.IsDir():
			return fs.SkipDir
		case !d.Type().IsRegular():
			return nil
		}
		text, err := fs.ReadFile(module, name)
		if utf8.Valid(text) {
			files[name] = string(text)
		}
		return err
	})
	require.NoError(t, err)
	return files
}

// Go code in a document must be copied from code that compiles.
func TestDocumentsShowCompiledCode(t *testing.T) {
	files := textFiles(t)
	code := codeOfExamples(files)
	for name, text := range files {
		if path.Ext(name) != ".md" {
			continue
		}
		for _, passage := range uncompiled(text, code) {
			t.Errorf("%s shows code that is in no example: copy it from one, or make it one:\n%s", name, passage)
		}
	}
}

// Messages, alerts and comments refer to pages too, by URL or by their path from the repository's root.
func TestNoLinkIsBroken(t *testing.T) {
	files := textFiles(t)
	for name, text := range files {
		targets := pagePath.FindAllString(text, -1)
		if path.Ext(name) == ".md" {
			targets = linksOf(name, text)
		}
		targets = append(targets, urlTargets(text)...)

		for _, target := range targets {
			file, anchor, _ := strings.Cut(target, "#")
			_, err := os.Stat(filepath.Join(root(t), file))
			switch {
			case err != nil:
				t.Errorf("%s links to %s, which does not exist", name, file)
			case anchor != "" && path.Ext(file) == ".md" && !slices.Contains(anchors(files[file]), anchor):
				t.Errorf("%s links to %s, but that page has no such heading", name, target)
			}
		}
	}
}

// urlTargets returns the files and headings that a text links to by their full URL.
func urlTargets(text string) (targets []string) {
	for _, match := range fileURL.FindAllStringSubmatch(text, -1) {
		targets = append(targets, match[1])
	}
	return targets
}

func TestURLTargets(t *testing.T) {
	text := "runbook_url: " + advice.RepoURL + "a/b.md#c-d\nSee " + advice.RepoURL + "e.md."
	assert.Equal(t, []string{"a/b.md#c-d", "e.md"}, urlTargets(text))
}

// The reader of a message may have no clone. TestNoLinkIsBroken checks the pages and their anchors.
func TestMessagesLinkToPagesByURL(t *testing.T) {
	report(t, barePages(source(t)))
}

// barePages finds the strings in product code that name a page without its URL, and wrong copies of that URL.
func barePages(src *tree) (found []string) {
	src.each(func(p *pkg, f *file) {
		if f.test || pattern(`internal/(test|tools)/...`).MatchString(p.path) {
			return
		}

		afterURL := false // the previous name or literal was the constant with the URL
		ast.Inspect(f.ast, func(node ast.Node) bool {
			switch n := node.(type) {
			case *ast.Ident:
				afterURL = strings.EqualFold(n.Name, "repoURL")
			case *ast.BasicLit:
				text, _ := strconv.Unquote(n.Value) // empty for a number
				if afterURL && strings.Contains(text, "://") && text != advice.RepoURL {
					found = append(found, src.at(n.Pos(), "repoURL differs from advice.RepoURL"))
				}
				if afterURL {
					text = advice.RepoURL + text
				}
				if barePage.MatchString(text) {
					found = append(found, src.at(n.Pos(), "put advice.RepoURL before the path of the page"))
				}
				afterURL = false
			}
			return true
		})
	})
	return found
}

func TestBarePagesAreFound(t *testing.T) {
	for constant, want := range map[string]int{
		`a = "see " + advice.RepoURL + "docs/README.md"`:     0,
		`a = "see docs/README.md"`:                           1,
		`a = "see " + "docs/README.md"`:                      1,
		`a = repoURL + "docs/README.md or docs/concepts.md"`: 1,
		`repoURL = "https://example.com/"`:                   1,
	} {
		assert.Len(t, barePages(sample(t, map[string]string{"a/a.go": "package a; const " + constant})), want, constant)
	}
}

func TestIndexesAreComplete(t *testing.T) {
	const pages, examples = "docs/README.md", "examples/README.md"
	files := textFiles(t)
	for name := range files {
		if strings.HasPrefix(name, "docs/") && path.Ext(name) == ".md" && name != pages {
			assert.True(t, slices.Contains(linksOf(pages, files[pages]), name), "%s does not link to %s", pages, name)
		}
	}
	for _, p := range source(t).packages {
		switch {
		case path.Dir(p.path) == "examples":
			assert.True(t, slices.Contains(linksOf(examples, files[examples]), p.path),
				"%s does not link to %s", examples, p.path)
		case p.public():
			assert.True(t, strings.Contains(files["doc.go"], "/"+p.path+"]"), "doc.go does not link to %s", p.path)
		}
	}
}

// linksOf returns the targets of a page's links, as paths from the repository's root.
func linksOf(page, text string) (targets []string) {
	for _, to := range links(text) {
		if strings.HasPrefix(to, "#") {
			to = path.Base(page) + to
		}
		targets = append(targets, path.Join(path.Dir(page), to))
	}
	return targets
}

func TestLinks(t *testing.T) {
	assert.Equal(t, []string{"b.go#c", "e", "#g"},
		links("[a](b.go#c) [`d`](e) [f](#g) [h](https://i) `j[k](l)`\n```\nm[n](o)\n```\n"))
}

func TestAnchors(t *testing.T) {
	assert.Equal(t, []string{"5000-nodes", "the-pods-bridge--vxlan", "br_netfilter", "x"},
		anchors("# 5,000 Nodes\n## The pod's bridge + VXLAN\n```\n# comment\n```\n### `br_netfilter`\n"+`<a id="x">`))
}

var (
	codeInText  = regexp.MustCompile("(?s)```.*?```|`[^`\n]*`")
	codeBlock   = regexp.MustCompile("(?s)```.*?```")
	link        = regexp.MustCompile(`\]\(([^):]+)\)`)
	heading     = regexp.MustCompile(`(?m)^#+ (.*)`)
	htmlAnchor  = regexp.MustCompile(`<a id="([^"]+)">`)
	pagePath    = regexp.MustCompile(`\bdocs/[\w/-]+\.(md|yml|svg)(#[\w-]+)?`)
	barePage    = regexp.MustCompile(`(^|[^\w/])docs/`)
	fileURL     = regexp.MustCompile(regexp.QuoteMeta(advice.RepoURL) + `([\w./-]*\w(#[\w-]+)?)`)
	punctuation = regexp.MustCompile(`[^\pL\pN _-]`)
)

// anchors returns the names that GitHub gives to the headings of a document, and its explicit anchors.
func anchors(document string) (names []string) {
	for _, match := range heading.FindAllStringSubmatch(codeBlock.ReplaceAllString(document, ""), -1) {
		words := punctuation.ReplaceAllString(strings.ToLower(match[1]), "")
		names = append(names, strings.ReplaceAll(words, " ", "-"))
	}
	for _, match := range htmlAnchor.FindAllStringSubmatch(document, -1) {
		names = append(names, match[1])
	}
	return names
}

// links returns the files, directories and headings that a document links to.
func links(document string) (to []string) {
	for _, match := range link.FindAllStringSubmatch(codeInText.ReplaceAllString(document, ""), -1) {
		to = append(to, match[1])
	}
	return to
}

func TestUncompiledCodeIsFound(t *testing.T) {
	code := squeeze("func f() {\n\tg(1)\n\n\th(2)\n}\n")
	assert.Empty(t, uncompiled("```go\ng(1)\n```\nand\n```go\n\th(2)\n}\n```\n", code))
	assert.Equal(t, []string{"g(2)"}, uncompiled("```go\ng(2)\n\nh(2)\n```\n", code))
	assert.Empty(t, uncompiled("```\nnot go\n```\n", code))
}

var goBlock = regexp.MustCompile("(?s)```go\n(.*?)```")

// uncompiled returns the passages of a document's Go blocks, split at blank lines, that
// are not in the code. Indentation is ignored.
func uncompiled(document, code string) (passages []string) {
	for _, block := range goBlock.FindAllStringSubmatch(document, -1) {
		for passage := range strings.SplitSeq(strings.TrimSpace(block[1]), "\n\n") {
			if !strings.Contains(code, squeeze(passage)) {
				passages = append(passages, passage)
			}
		}
	}
	return passages
}

// squeeze removes indentation and blank lines, and adds a line break around each line.
func squeeze(code string) string {
	var b strings.Builder
	b.WriteByte('\n')
	for line := range strings.Lines(code) {
		line = strings.TrimSpace(line)
		if line != "" {
			b.WriteString(line + "\n")
		}
	}
	return b.String()
}

// codeOfExamples returns the squeezed text of all Example functions and example programs.
func codeOfExamples(files map[string]string) string {
	var b strings.Builder
	for name, text := range files {
		isExample := strings.HasPrefix(path.Base(name), "example") || strings.HasPrefix(name, "examples/")
		if isExample && path.Ext(name) == ".go" {
			b.WriteString(squeeze(text))
		}
	}
	return b.String()
}

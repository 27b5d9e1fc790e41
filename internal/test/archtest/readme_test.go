package archtest

import (
	"cmp"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Go code in a document must be copied from code that compiles and runs.
func TestDocumentsShowCompiledCode(t *testing.T) {
	module := root(t)
	code := codeOfExamples(t, module)
	for _, pattern := range []string{"*.md", "docs/*.md"} {
		files, err := filepath.Glob(filepath.Join(module, pattern))
		require.NoError(t, err)
		for _, file := range files {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			for _, passage := range uncompiled(string(text), code) {
				t.Errorf("%s shows code that stands in no example or test: copy it from one, or make it one:\n%s",
					filepath.Base(file), passage)
			}
		}
	}
}

// The test detects links to renamed files and headings, and packages and pages without a link in the README.
func TestDocumentsLinkExistingFiles(t *testing.T) {
	module := root(t)
	linked := map[string]bool{}
	for _, pattern := range []string{"*.md", "docs/*.md", "examples/*/*.md", "examples/*/*/*.md"} {
		files, err := filepath.Glob(filepath.Join(module, pattern))
		require.NoError(t, err)
		for _, file := range files {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			for _, to := range links(string(text)) {
				name, anchor, _ := strings.Cut(to, "#")
				to = filepath.Join(filepath.Dir(file), cmp.Or(name, filepath.Base(file)))
				_, err := os.Stat(to)
				assert.NoError(t, err, file)
				if page, err := os.ReadFile(to); err == nil && anchor != "" && filepath.Ext(to) == ".md" {
					assert.Contains(t, anchors(string(page)), anchor, "%s links to a missing heading of %s", file, to)
				}
				linked[to] = linked[to] || file == filepath.Join(module, "README.md")
			}
		}
	}
	for _, p := range source(t).packages {
		if p.public() && !linked[filepath.Join(module, p.path)] {
			t.Errorf("README.md does not link package %s: add it to the table of packages", p.path)
		}
	}
	pages, err := filepath.Glob(filepath.Join(module, "docs", "*.md"))
	require.NoError(t, err)
	for _, page := range pages {
		assert.True(t, linked[page], "README.md does not link %s: add it to the table of documents", page)
	}
}

func TestLinks(t *testing.T) {
	assert.Equal(t, []string{"b.go#c", "e", "#g"},
		links("[a](b.go#c) [`d`](e) [f](#g) [h](https://i) `j[k](l)`\n```\nm[n](o)\n```\n"))
}

func TestAnchors(t *testing.T) {
	assert.Equal(t, []string{"5000-nodes", "the-pods-bridge--vxlan", "br_netfilter"},
		anchors("# 5,000 Nodes\n## The pod's bridge + VXLAN\n```\n# comment\n```\n### `br_netfilter`\n"))
}

var (
	codeInText  = regexp.MustCompile("(?s)```.*?```|`[^`\n]*`")
	codeBlock   = regexp.MustCompile("(?s)```.*?```")
	link        = regexp.MustCompile(`\]\(([^):]+)\)`)
	heading     = regexp.MustCompile(`(?m)^#+ (.*)`)
	punctuation = regexp.MustCompile(`[^\pL\pN _-]`)
)

// anchors returns the names that GitHub gives to the headings of a document.
func anchors(document string) (names []string) {
	for _, match := range heading.FindAllStringSubmatch(codeBlock.ReplaceAllString(document, ""), -1) {
		words := punctuation.ReplaceAllString(strings.ToLower(match[1]), "")
		names = append(names, strings.ReplaceAll(words, " ", "-"))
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

// codeOfExamples returns the squeezed text of every example and of every program in
// examples.
func codeOfExamples(t *testing.T, module string) string {
	var b strings.Builder
	err := filepath.WalkDir(module, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() || !strings.HasSuffix(path, ".go") {
			return err
		}
		rel, err := filepath.Rel(module, path)
		if err != nil ||
			!strings.HasPrefix(filepath.Base(path), "example") &&
				!strings.HasPrefix(rel, "examples"+string(filepath.Separator)) {
			return err
		}
		text, err := os.ReadFile(path)
		b.WriteString(squeeze(string(text)))
		return err
	})
	require.NoError(t, err)
	return b.String()
}

package archtest

import (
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

// The test detects links to renamed files, and packages without a link.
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
				to = filepath.Join(filepath.Dir(file), to)
				_, err := os.Stat(to)
				assert.NoError(t, err, file)
				linked[to] = linked[to] || file == filepath.Join(module, "README.md")
			}
		}
	}
	for _, p := range source(t).packages {
		if p.public() && !linked[filepath.Join(module, p.path)] {
			t.Errorf("README.md does not link package %s: add it to the table of packages", p.path)
		}
	}
}

func TestLinks(t *testing.T) {
	assert.Equal(t, []string{"b.go", "e"},
		links("[a](b.go#c) [`d`](e) [f](#g) [h](https://i) `j[k](l)`\n```\nm[n](o)\n```\n"))
}

var (
	codeInText = regexp.MustCompile("(?s)```.*?```|`[^`\n]*`")
	link       = regexp.MustCompile(`\]\(([^)#:]+)(?:#[^)]*)?\)`)
)

// links returns the files and directories that a document links to.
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
		if line = strings.TrimSpace(line); line != "" {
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

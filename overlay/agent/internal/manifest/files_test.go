package manifest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"
)

func writeTree(t *testing.T, files map[string]string) string {
	dir := t.TempDir()
	for name, text := range files {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	return dir
}

func TestEncodings(t *testing.T) {
	text := strings.ReplaceAll("# café\n"+podYAML+"---\n"+fmt.Sprintf(podJSON, "b"), "\n", "\r\n")
	forms := map[string]string{"UTF-8": text}
	for name, order := range map[string]unicode.Endianness{"LE": unicode.LittleEndian, "BE": unicode.BigEndian} {
		encoded, err := unicode.UTF16(order, unicode.UseBOM).NewEncoder().String(text)
		require.NoError(t, err)
		forms["UTF-16"+name] = encoded
	}
	for name, form := range forms {
		o, err := read(form)
		require.NoError(t, err, name)
		assert.Equal(t, []string{"ns/a", "ns/b"}, podNames(o), name)
		assert.Empty(t, o.Warnings, name)
	}
	_, err := read("\xff\xfe\r\x00\n\x00") // what PowerShell passes on for a command that has failed
	require.ErrorContains(t, err, "is empty")

	_, err = read(strings.Replace(text, "é", "\xe9", 1))
	require.ErrorContains(t, err, "line 1, column 6: the text is not UTF-8")
}

func TestNoDocumentIsSkipped(t *testing.T) {
	b := strings.Replace(podYAML, "name: a", "name: b", 1)
	for name, files := range map[string]map[string]string{
		"CR line ends":       {"a.yaml": strings.ReplaceAll(podYAML+"---\n"+b, "\n", "\r")},
		"only an end marker": {"a.yaml": podYAML + "...\n# next\n" + b},
		"capitals":           {"a.yaml": podYAML, "b.YAML": b},
	} {
		o, err := Read([]string{writeTree(t, files)}, nil, "ns")
		require.NoError(t, err, name)
		assert.Equal(t, []string{"ns/a", "ns/b"}, podNames(o), name)
	}
}

func TestAKustomizationIsRefused(t *testing.T) {
	for _, name := range []string{"kustomization.yaml", "kustomization.yml", "Kustomization"} {
		root := writeTree(t, map[string]string{
			"app/" + name: "resources: [pod.yaml]", "app/pod.yaml": podYAML, "app/a-patch.yaml": policyHead + "$patch: delete",
		})
		app := filepath.Join(root, "app")
		for _, path := range []string{root, app, filepath.Join(app, name)} {
			_, err := Read([]string{path}, nil, "ns")
			require.ErrorContains(t, err, "kubectl kustomize "+app+" | ")
			assert.NotContains(t, err.Error(), "\n", "patches are not judged as objects")
		}
		_, err := Read([]string{filepath.Join(app, "pod.yaml")}, nil, "ns")
		require.NoError(t, err)
	}
}

func TestAliasesCannotExhaustTheMemory(t *testing.T) {
	long := strings.Repeat("abcd", 25_000)
	list := func(item string, n int) string { return "[" + strings.Repeat(item+",", n) + "]\n" }
	for name, text := range map[string]string{
		"a long value":   "a: &a " + long + "\nb: " + list("*a", 200),
		"a long key":     "a: &a " + long + "\nb: " + list("{*a : 1}", 200),
		"binary":         "a: &a !!binary " + long + "\nb: " + list("*a", 200),
		"nested":         "a: &a " + long + "\nb: &b " + list("*a", 15) + "c: " + list("*b", 15),
		"merged":         "a: &a {x: " + long + "}\nb: " + list("{<<: *a}", 200),
		"many documents": strings.Repeat("---\na: &a "+long+"\nb: "+list("*a", 50), 3),
	} {
		_, err := read(text)
		assert.ErrorContains(t, err, "aliases expand", name)
	}
	_, err := read("a: &a [*a]")
	require.ErrorContains(t, err, "contains itself")
	_, err = read("a: &a {b: 'null', c: ~, d: 1.5}\nb: " + list("*a", 200))
	require.NoError(t, err)
}

func TestSizeLimit(t *testing.T) {
	dir := writeTree(t, map[string]string{"a.yaml": podYAML, "b.yaml": podYAML, "c.yaml": podYAML})
	r := newReader("ns")
	r.size = maxInput - int64(len(podYAML))
	require.NoError(t, r.readPath(dir))
	require.Equal(t, []error{errTooLarge(filepath.Join(dir, "b.yaml"))}, r.faults, "the files count together")

	r.size = maxInput - 1
	pipe := strings.NewReader(strings.Repeat("#", 1<<20))
	require.Equal(t, errTooLarge("pipe"), r.readStream("pipe", pipe, true))
	require.NotZero(t, pipe.Len(), "the rest is not read")

	huge := filepath.Join(dir, "a.yaml")
	require.NoError(t, os.Truncate(huge, maxInput+1))
	_, err := Read([]string{huge}, nil, "ns")
	require.ErrorContains(t, err, "larger than 64 MiB")
}

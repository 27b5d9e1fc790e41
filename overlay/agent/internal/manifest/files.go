package manifest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	kjson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/apimachinery/pkg/util/yaml"
	goyaml "sigs.k8s.io/yaml/goyaml.v2"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/textfile"
)

const (
	maxInput     = 64 << 20 // bytes of all files together; parsing takes many times as much memory
	maxExpansion = 8 << 20  // bytes that YAML aliases may add to all files together
)

// Read returns the objects in files, and in the directories below paths. The path "-" is stdin. Objects without a
// namespace get the given one. As with kubectl apply, a later object replaces an earlier one of its name.
// The error has a line for each fault, with its file and position.
func Read(paths []string, stdin io.Reader, namespace string) (*Objects, error) {
	r := newReader(namespace)
	for _, path := range paths {
		if path == "-" {
			r.fail(r.readStream("standard input", stdin, true)) // a pipe, which must not be empty
		} else {
			r.fail(r.readPath(path))
		}
	}
	return r.finish()
}

// readPath reads a file of any name, or a directory. It waits for the writer of a pipe, which may be a slow kubectl.
func (r *reader) readPath(path string) error {
	if isKustomization(filepath.Base(path)) {
		return errKustomization(filepath.Dir(path))
	}

	f, err := os.Open(path)
	if err != nil {
		return fmt.Errorf("read manifests: %w", err)
	}
	defer f.Close() //nolint:errcheck // nothing was written

	info, err := f.Stat()
	switch {
	case err != nil:
		return fmt.Errorf("read manifests: %w", err)
	case info.IsDir():
		return r.readTree(path)
	case info.Size() > maxInput:
		return errTooLarge(path)
	}
	return r.readStream(path, f, !info.Mode().IsRegular())
}

// readTree refuses a tree without manifests, which is probably the wrong one.
func (r *reader) readTree(root string) error {
	files, faults := r.files, len(r.faults)
	err := r.readDirectory(root)
	if err == nil && r.files == files && len(r.faults) == faults {
		return fmt.Errorf("read manifests in %s: found no .yaml, .yml or .json files", root)
	}
	return err
}

// readDirectory reads the manifests below a directory, without the hidden ones.
func (r *reader) readDirectory(root string) error {
	entries, err := os.ReadDir(root)
	if err != nil {
		return fmt.Errorf("read manifests: %w", err)
	}
	if slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return isKustomization(e.Name()) }) {
		return errKustomization(root)
	}

	for _, entry := range entries {
		path := filepath.Join(root, entry.Name())
		extension := strings.ToLower(filepath.Ext(entry.Name()))
		switch target, err := os.Stat(path); {
		case strings.HasPrefix(entry.Name(), "."):
		case entry.IsDir():
			r.fail(r.readDirectory(path))
		case err == nil && target.IsDir():
			r.warn("%s: is a link to a directory, and is skipped; pass it with its own -f", path)
		case slices.Contains([]string{".yaml", ".yml", ".json"}, extension):
			r.fail(r.readPath(path))
		}
	}
	return nil
}

func isKustomization(name string) bool {
	return slices.Contains([]string{"kustomization.yaml", "kustomization.yml", "Kustomization"}, name)
}

// errKustomization refuses a directory whose files kustomize may leave out, patch or move to another namespace.
func errKustomization(dir string) error {
	return fmt.Errorf("%s: has a kustomization, which decides what is deployed; "+
		"render it, as in \"kubectl kustomize %[1]s | ... explain -f -\"", dir)
}

func errTooLarge(name string) error {
	return fmt.Errorf("read %s: the manifests are larger than %d MiB, the limit for all files together; "+
		"select fewer objects, such as the two pods instead of all", name, maxInput>>20)
}

// readStream reads one file. An empty pipe means that the command before it has failed.
func (r *reader) readStream(name string, in io.Reader, pipe bool) error {
	r.files++
	if r.size > maxInput {
		return nil // an earlier file has the error
	}

	data, err := io.ReadAll(io.LimitReader(in, maxInput-r.size+1))
	r.size += int64(len(data))
	switch {
	case err != nil:
		return fmt.Errorf("read %s: %w", name, err)
	case r.size > maxInput:
		return errTooLarge(name)
	}

	text, err := textfile.Decode(data)
	switch {
	case err != nil:
		return fmt.Errorf("read %s: %w", name, err)
	case pipe && len(bytes.TrimSpace(text)) == 0:
		return fmt.Errorf("read %s: is empty; check the command that writes the manifests", name)
	}

	r.readText(name, text)
	return nil
}

// readText reads all documents of a file.
func (r *reader) readText(name string, data []byte) {
	if bytes.IndexByte(data, '\r') >= 0 {
		data = []byte(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(data)))
	}

	for _, s := range split(name, data) {
		if s.isJSON() {
			r.fail(r.readJSON(s))
		} else {
			r.fail(r.readYAML(s))
		}
	}
}

// split cuts a file at the YAML document markers. Kubernetes' own readers do not report line numbers.
func split(name string, data []byte) (documents []source) {
	isMarker := func(line []byte, marker string) bool {
		rest, found := bytes.CutPrefix(line, []byte(marker))
		return found && (len(rest) == 0 || bytes.ContainsAny(rest[:1], " \t\r\n"))
	}

	current := newSource(name, 1, nil)
	number := 0
	for line := range bytes.Lines(data) {
		number++
		switch {
		case isMarker(line, "---"), isMarker(line, "..."):
			documents = append(documents, current)
			current = newSource(name, number, slices.Clone(line[3:]))
		case bytes.HasPrefix(line, []byte("%YAML")):
			current.text = append(current.text, '\n')
		default:
			current.text = append(current.text, line...)
		}
	}
	return append(documents, current)
}

// isJSON reports whether the document starts with a JSON object. YAML may start with a brace, too.
func (s source) isJSON() bool {
	return yaml.IsJSONBuffer(s.text) && json.NewDecoder(bytes.NewReader(s.text)).Decode(new(json.RawMessage)) == nil
}

// readJSON reads a sequence of values, as kubectl and jq print it.
func (r *reader) readJSON(s source) error {
	values := json.NewDecoder(bytes.NewReader(s.text))
	for done := 0; ; {
		var raw json.RawMessage
		var value any
		err := values.Decode(&raw)
		if errors.Is(err, io.EOF) {
			return nil
		}

		start := len(s.text) - len(bytes.TrimLeft(s.text[done:], " \t\r\n"))
		one := newSource(s.file, s.line+bytes.Count(s.text[done:start], []byte("\n")), raw)
		if err == nil {
			err = kjson.Unmarshal(raw, &value)
		}
		if err != nil {
			return fmt.Errorf("%s:%d: is not JSON: %w", s.file, one.line, err)
		}

		if one.hasPolicy() {
			if path, _, found := document.Repeated(raw); found {
				return fmt.Errorf("%s: has the key %s twice; remove one", one.at(""), path)
			}
		}

		r.add(one, value, manifest{})
		done = int(values.InputOffset())
		s.line = one.line + bytes.Count(raw, []byte("\n"))
	}
}

func (s source) hasPolicy() bool { return bytes.Contains(s.text, []byte("NetworkPolicy")) }

// readYAML adds the objects of one YAML document, or returns why it cannot be parsed.
func (r *reader) readYAML(s source) error {
	if err := r.limitAliases(s); err != nil {
		return err
	}

	// A repeated key hides rules, or a whole object if the line with --- is missing. A merge may repeat keys.
	parse := yaml.Unmarshal
	if s.hasPolicy() && !bytes.Contains(s.text, []byte("<<:")) {
		parse = yaml.UnmarshalStrict
	}
	var value any
	err := parse(s.text, &value)
	if err == nil {
		r.add(s, value, manifest{})
		return nil
	}
	if len(r.faults) >= maxFaults {
		return err // it is only counted
	}

	// Parse again behind blank lines, so that the error has the file's line numbers.
	padded := append(bytes.Repeat([]byte("\n"), s.line-1), s.text...)
	err = parse(padded, &value)
	_, reason, _ := strings.Cut(fmt.Sprint(err), "yaml: ")
	reason = strings.Join(strings.Fields(strings.TrimPrefix(reason, "unmarshal errors:")), " ")
	switch {
	case bytes.Contains(s.text, []byte("{{")):
		return fmt.Errorf("%s: is not YAML, and looks like a template; render it first, as with helm template", s.at(""))
	case strings.Contains(reason, "already set"):
		return fmt.Errorf("%s: %s; remove one of the keys, or separate objects with a line with ---", s.file, reason)
	case reason == "":
		return fmt.Errorf("%s: is not a manifest: %w", s.at(""), err)
	}
	return fmt.Errorf("%s: is not YAML: %s", s.file, reason)
}

// limitAliases refuses a document before the conversion to JSON copies the value of each alias. The parser limits only
// the number of values, not their length.
func (r *reader) limitAliases(s source) error {
	if !regexp.MustCompile(`&[\w-]`).Match(s.text) || !regexp.MustCompile(`\*[\w-]`).Match(s.text) {
		return nil
	}

	var size expandedSize
	if err := goyaml.Unmarshal(s.text, &size); size < 0 {
		return fmt.Errorf("%s: %w", s.at(""), err)
	}

	expansion := r.expansion + max(0, size-expandedSize(len(s.text)))
	if expansion > maxExpansion {
		return fmt.Errorf("%s: aliases expand the manifests by more than %d MiB; use fewer of them", s.at(""),
			maxExpansion>>20)
	}
	r.expansion = expansion
	return nil
}

// An expandedSize approximates a YAML value's length with its aliases expanded. It is -1 if the parser refuses that.
type expandedSize int64

// UnmarshalYAML tries each kind of value, and keeps none of the text.
func (n *expandedSize) UnmarshalYAML(decode func(any) error) error {
	var scalar string
	var list []expandedSize
	var object map[*expandedSize]expandedSize // pointers keep keys of one length apart
	for _, into := range []any{&scalar, &list, &object} {
		if err := decode(into); err != nil && !errors.As(err, new(*goyaml.TypeError)) {
			*n = -1
			return err
		}
	}

	*n = expandedSize(len(scalar) + len(list) + 1)
	for _, item := range list {
		*n += item
	}
	for key, value := range object {
		*n += *cmp.Or(key, new(expandedSize)) + value // a null key is nil
	}
	return nil
}

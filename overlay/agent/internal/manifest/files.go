package manifest

import (
	"bytes"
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

	"github.com/cnikit/cnikit/internal/document"
)

// maxFile is the maximum size of a file, in bytes.
const maxFile = 1 << 30

// Read returns the objects in files, and in the directories below paths. The path "-" is stdin. Objects without a
// namespace get the given one. As with kubectl apply, a later object replaces an earlier one of its name.
// The error has a line for each fault, with file and place.
func Read(paths []string, stdin io.Reader, namespace string) (*Objects, error) {
	r := newReader(namespace)
	for _, path := range paths {
		if path != "-" {
			r.fail(r.readPath(path))
			continue
		}
		data, err := io.ReadAll(io.LimitReader(stdin, maxFile+1))
		switch {
		case err != nil:
			r.fail(fmt.Errorf("read standard input: %w", err))
		case len(data) > maxFile:
			r.fail(errors.New("read standard input: is larger than 1 GiB; select fewer objects"))
		case len(bytes.TrimSpace(data)) == 0: // the command before the pipe has failed
			r.fail(errors.New("read standard input: is empty; pipe manifests into it, or leave out -f -"))
		default:
			r.readFile("standard input", data)
		}
	}
	return r.finish()
}

// readPath reads a file of any name, or the manifests below a directory without the hidden ones.
func (r *reader) readPath(root string) error {
	info, err := os.Stat(root)
	if err != nil {
		return fmt.Errorf("read manifests: %w", err)
	}
	read := func(path string) error {
		data, err := document.ReadFile(path, maxFile)
		if err == nil {
			r.readFile(path, data)
		}
		return err
	}
	if !info.IsDir() {
		return read(root)
	}
	found := false
	err = fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		path := filepath.Join(root, name)
		switch {
		case err != nil:
			return fmt.Errorf("read manifests in %s: %w", root, err)
		case name != "." && strings.HasPrefix(entry.Name(), ".") && entry.IsDir():
			return fs.SkipDir
		case entry.IsDir() || strings.HasPrefix(entry.Name(), "."):
			return nil
		case slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(filepath.Ext(name))):
			found = true
			return read(path)
		}
		if target, err := os.Stat(path); err == nil && target.IsDir() {
			r.warn("%s: is a link to a directory, and is skipped; name it with a flag of its own", path)
		}
		return nil
	})
	if err == nil && !found {
		return fmt.Errorf("read manifests in %s: does not have files that end in .yaml, .yml or .json", root)
	}
	return err
}

// A source is one document of a file.
type source struct {
	file string
	line int // of its first byte
	text []byte
}

// at returns file and line. That is the line of a key if the document has the key once, and otherwise its first line.
func (s source) at(key string) string {
	pattern := `(?m)^[ \t]*[^-#\s]`
	if key != "" {
		pattern = `(?:^|[\s{,"'])` + regexp.QuoteMeta(key) + `["']?[ \t]*:`
	}
	found := regexp.MustCompile(pattern).FindAllIndex(s.text, 2)
	switch {
	case key != "" && len(found) != 1:
		return s.at("")
	case len(found) == 0:
		return fmt.Sprintf("%s:%d", s.file, s.line)
	}
	return fmt.Sprintf("%s:%d", s.file, s.line+bytes.Count(s.text[:found[0][1]], []byte("\n")))
}

func (r *reader) readFile(name string, data []byte) {
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	if bytes.IndexByte(data, 0) >= 0 {
		r.fail(fmt.Errorf("%s: is not text in UTF-8; convert it, for example from UTF-16", name))
		return
	}
	for _, s := range split(name, data) {
		if s.isJSON() {
			r.fail(r.readJSON(s))
		} else {
			r.fail(r.readYAML(s))
		}
	}
}

// split cuts a file at the markers of YAML documents. The readers of Kubernetes do not report the lines.
func split(name string, data []byte) (documents []source) {
	isMarker := func(line []byte, marker string) bool {
		rest, found := bytes.CutPrefix(line, []byte(marker))
		return found && (len(rest) == 0 || bytes.ContainsAny(rest[:1], " \t\r\n"))
	}
	current, number := source{file: name, line: 1}, 0
	for line := range bytes.Lines(data) {
		number++
		switch {
		case isMarker(line, "---"), isMarker(line, "..."):
			documents = append(documents, current)
			current = source{name, number, slices.Clone(line[3:])}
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
		one := source{s.file, s.line + bytes.Count(s.text[done:start], []byte("\n")), raw}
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
		done, s.line = int(values.InputOffset()), one.line+bytes.Count(raw, []byte("\n"))
	}
}

func (s source) hasPolicy() bool { return bytes.Contains(s.text, []byte("NetworkPolicy")) }

func (r *reader) readYAML(s source) error {
	// A repeated key hides rules, or a whole object if the line with --- is missing. A merge may repeat keys.
	parse := yaml.Unmarshal
	if s.hasPolicy() && !bytes.Contains(s.text, []byte("<<:")) {
		parse = yaml.UnmarshalStrict
	}
	var value any
	if parse(s.text, &value) == nil {
		r.add(s, value, manifest{})
		return nil
	}
	err := parse(append(bytes.Repeat([]byte("\n"), s.line-1), s.text...), &value) // for the lines of the file
	_, reason, _ := strings.Cut(fmt.Sprint(err), "yaml: ")
	reason = strings.Join(strings.Fields(strings.TrimPrefix(reason, "unmarshal errors:")), " ")
	switch {
	case bytes.Contains(s.text, []byte("{{")):
		return fmt.Errorf("%s: is not YAML, and looks like a template; render it first, as with helm template", s.at(""))
	case strings.Contains(reason, "already set"):
		return fmt.Errorf("%s: %s; remove one of the keys, or separate objects by a line with ---", s.file, reason)
	case reason == "":
		return fmt.Errorf("%s: is not a manifest: %w", s.at(""), err)
	}
	return fmt.Errorf("%s: is not YAML: %s", s.file, reason)
}

package document

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"time"
	"unicode/utf8"
)

// pipeTimeout is the time limit for the writer of a pipe.
const pipeTimeout = 10 * time.Second

// ReadFile returns the content of a file of at most limit bytes. It also reads pipes, such as
// /dev/stdin, but does not wait for a pipe to get a writer.
func ReadFile(path string, limit int64) ([]byte, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }() // nothing was written

	_ = f.SetReadDeadline(time.Now().Add(pipeTimeout)) // regular files do not support deadlines, and do not block
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}

	var data []byte
	if info.Size() <= limit {
		buffer := bytes.NewBuffer(make([]byte, 0, info.Size()+bytes.MinRead))
		_, err = buffer.ReadFrom(io.LimitReader(f, limit+1))
		data = buffer.Bytes()
	}

	switch {
	case err != nil:
		return nil, err
	case info.Size() > limit || int64(len(data)) > limit:
		return nil, fmt.Errorf("read %s: is larger than %d MiB, the limit for such a file", path, limit>>20)
	case len(data) == 0 && !info.Mode().IsRegular():
		return nil, fmt.Errorf("read %s: is not a regular file, and has no data", path)
	}
	return data, nil
}

// Parse returns the JSON value in data, without a byte order mark and surrounding white space.
// An error has line, column and reason; Parse then returns the text without the mark.
func Parse(data []byte) (json.RawMessage, error) {
	text := bytes.TrimPrefix(data, []byte(byteOrderMark))
	switch {
	case len(bytes.TrimSpace(text)) == 0:
		return text, errors.New("the text is empty")
	case !utf8.Valid(text):
		valid := 0
		for r, size := utf8.DecodeRune(text); r != utf8.RuneError || size != 1; r, size = utf8.DecodeRune(text[valid:]) {
			valid += size
		}
		return text, &SyntaxError{PlaceOf(text, valid), errors.New("the text is not UTF-8; save it as UTF-8")}
	}

	var value json.RawMessage
	err := json.Unmarshal(text, &value)
	var syntax *json.SyntaxError
	if errors.As(err, &syntax) {
		// The offset lies behind the character's first byte, or from Go 1.27 on behind its last.
		read := text[:min(int(syntax.Offset), len(text))]
		_, size := utf8.DecodeLastRune(read)
		at := len(read) - size
		return text, &SyntaxError{PlaceOf(text, at), fmt.Errorf("%w%s", err, hint(text, at))}
	}
	return value, err
}

// hint returns the fix for a frequent mistake, given the position of the first invalid byte.
func hint(text []byte, at int) string {
	switch text[at] {
	case ']', '}':
		if bytes.HasSuffix(bytes.TrimSpace(text[:at]), []byte(",")) {
			return "; remove the comma before it"
		}
	case 0:
		return "; save it as UTF-8"
	case '/', '#':
		return "; JSON has no comments"
	case '\'':
		return `; use " instead of the quote '`
	}
	return ""
}

// Repeated returns the path and the second value of the first duplicate key in an object of a
// valid value. JSON parsers disagree on which of the two values counts.
func Repeated(value json.RawMessage) (path string, second json.RawMessage, found bool) {
	decoder := json.NewDecoder(bytes.NewReader(value))
	decoder.UseNumber() // so that no number is out of range
	path, second = findRepeated(decoder)
	return strings.TrimPrefix(path, "."), second, second != nil
}

// findRepeated reads one value and returns its first duplicate key. It builds the path only while
// returning from a match, so that long paths cost nothing otherwise.
func findRepeated(d *json.Decoder) (path string, second json.RawMessage) {
	start, _ := d.Token()
	if _, nested := start.(json.Delim); !nested {
		return "", nil
	}

	seen := map[string]bool{}
	for i := 0; d.More(); i++ {
		step := ""
		if start == json.Delim('{') {
			key, _ := d.Token()
			name := fmt.Sprint(key)
			step = "." + Short(name)
			if seen[name] {
				_ = d.Decode(&second)
				return step, second
			}
			seen[name] = true
		}

		if inner, second := findRepeated(d); second != nil {
			if step == "" {
				step = fmt.Sprintf("[%d]", i)
			}
			return step + inner, second
		}
	}

	_, _ = d.Token() // the closing bracket or brace
	return "", nil
}

// Kind returns the kind of a valid value in words, "nothing" for an absent value.
func Kind(value json.RawMessage) string {
	if len(value) == 0 {
		return "nothing"
	}
	switch value[0] {
	case '"':
		return "a string"
	case '{':
		return Object
	case '[':
		return List
	case 't', 'f':
		return "a boolean"
	case 'n':
		return "null"
	}
	return "a number"
}

// These are the results of [Kind] that callers compare with.
const (
	Object = "an object"
	List   = "a list"
)

// Short returns a text for an error message, shortened if necessary.
func Short(text string) string {
	const maxBytes = 100
	if len(text) <= maxBytes {
		return text
	}
	return strings.ToValidUTF8(text[:maxBytes], "") + "…"
}

// Conflist is the outline of a network configuration, for readers that only look for plugins in
// it. Package cni/chain validates the configurations that it runs.
type Conflist struct {
	Name       string            `json:"name"`
	CNIVersion string            `json:"cniVersion"`
	Plugins    []json.RawMessage `json:"plugins"`
	Single     bool              `json:"-"` // the configuration does not have "plugins", and is its own plugin
}

// ParseConflist is [Parse] for a list of plugins or a single plugin.
func ParseConflist(data []byte) (l Conflist, err error) {
	if data, err = Parse(data); err == nil {
		err = json.Unmarshal(data, &l)
	}

	l.Single = l.Plugins == nil
	if l.Single {
		l.Plugins = []json.RawMessage{data}
	}
	return l, err
}

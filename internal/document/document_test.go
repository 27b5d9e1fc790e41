package document

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	for text, want := range map[string]string{
		"\ufeff{\"a\": 1}\r\n": `{"a": 1}`,
		" [1e400] ":            `[1e400]`,
		`"<ü>"`:                `"<ü>"`,
	} {
		value, err := Parse([]byte(text))
		require.NoError(t, err, text)
		require.Equal(t, want, string(value))
	}
	for text, want := range map[string]string{
		"":                   "the text is empty",
		"\ufeff\n":           "the text is empty",
		"\xff\xfe{\x00}\x00": "line 1, column 1: the text is not UTF-8; save it as UTF-8",
		"\xfe\xff\x00{\x00}": "line 1, column 1: the text is not UTF-8; save it as UTF-8",
		"{\x00}\x00": "line 1, column 2: invalid character '\\x00' looking for beginning of object key string; " +
			"save it as UTF-8",
		"{\n\"gr\xf6\xdfe\": 1}": "line 2, column 4: the text is not UTF-8; save it as UTF-8",
		"{\n  \"größe\": 1,\r\n}": "line 3, column 1: invalid character '}' looking for beginning of object key string; " +
			"remove the comma before it",
		"\ufeff[1, 2, ]": "line 1, column 8: invalid character ']' looking for beginning of value; " +
			"remove the comma before it",
		"{\"größe\": x}": "line 1, column 11: invalid character 'x' looking for beginning of value",
		"{ // the pods\n}": "line 1, column 3: invalid character '/' looking for beginning of object key string; " +
			"JSON has no comments",
		"# pods\n{}": "line 1, column 1: invalid character '#' looking for beginning of value; " +
			"JSON has no comments",
		`{“a”: 1}`: "line 1, column 2: … looking for beginning of object key string",
		`{'a': 1}`: "line 1, column 2: invalid character '\\'' looking for beginning of object key " +
			`string; use " instead of the quote '`,
		"{\"a\": 1\n\"b\": 2}":          "line 2, column 1: invalid character '\"' after object key:value pair",
		"{\"a\": [":                     "line 1, column 7: unexpected end of JSON input",
		"{}{}":                          "line 1, column 3: invalid character '{' after top-level value",
		strings.Repeat("[", 10001):      "line 1, column 10001: …exceeded max depth",
		"name: pods\nplugins:\n- type:": "line 1, column 2: invalid character 'a' in literal null (expecting 'u')",
	} {
		_, err := Parse([]byte(text))
		require.Error(t, err, "%.20q", text)
		start, end, _ := strings.Cut(want, "…") // the words between depend on the version of Go
		require.True(t, strings.HasPrefix(err.Error(), start) && strings.HasSuffix(err.Error(), end), "%.20q: %v", text, err)
		if !strings.Contains(want, "…") {
			require.EqualError(t, err, want)
		}
	}
}

func TestRepeated(t *testing.T) {
	long := strings.Repeat("k", 1<<20)
	for text, want := range map[string]string{
		`{"a":1,"b":{"a":1},"c":[{"a":1},{"a":1}],"A":1}`: "",
		`{"a":1,"\u0061":null}`:                           "a=null",
		`{"a":{"b":[0,[{"c":1e400},{"c":1,"c":[2]}]]}}`:   "a.b[1][1].c=[2]",
		`[{},{"x":1,"x":1}]`:                              "[1].x=1",
		`"a"`:                                             "",
		`{"` + long + `":1,"` + long + `":2}`:             long[:100] + "…=2",
		strings.Repeat("[", 9999) + `{"a":1}` + strings.Repeat("]", 9999): "",
	} {
		path, second, found := Repeated([]byte(text))
		require.Equal(t, want != "", found, "%.50s", text)
		if found {
			require.Equal(t, want, path+"="+string(second))
		}
	}
}

func TestKind(t *testing.T) {
	for text, want := range map[string]string{
		``: "nothing", `"a"`: "a string", `{}`: Object, `[1]`: List, `true`: "a boolean", `false`: "a boolean",
		`null`: "null", `-1`: "a number",
	} {
		require.Equal(t, want, Kind([]byte(text)))
	}
}

func TestReadFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	for size, good := range map[int]bool{0: true, 1 << 20: true, 1<<20 + 1: false} {
		require.NoError(t, os.WriteFile(path, make([]byte, size), 0o600))
		data, err := ReadFile(path, 1<<20)
		if good {
			require.NoError(t, err)
			require.Len(t, data, size)
		} else {
			require.EqualError(t, err, "read "+path+": is larger than 1 MiB, the limit for such a file")
		}
	}
	_, err := ReadFile(filepath.Dir(path), 1<<20)
	require.Error(t, err, "a directory")
	_, err = ReadFile(path+"/none", 1<<20)
	require.Error(t, err)
}

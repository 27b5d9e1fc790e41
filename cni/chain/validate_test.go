package chain

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestValidate compares each problem with the beginning of its expected text.
func TestValidate(t *testing.T) {
	for name, test := range map[string]struct {
		files   map[string]string
		plugins map[string]script
		want    []string
	}{
		"valid":         {files: map[string]string{"a": negotiable}},
		"missing file":  {want: []string{"a:1:1: error: open a: "}},
		"syntax":        {files: map[string]string{"a": "{\n \"é\": 1,}"}, want: []string{"a:2:9: error: invalid character"}},
		"not an object": {files: map[string]string{"a": "\n []"}, want: []string{"a:2:2: error: decode JSON: found []"}},
		"every fault": {
			files: map[string]string{"a": "\ufeff" + `{"é": 1e999, "name": "a/b",
"cniVersions": ["1.0.0", 7,
  "1.1"], "disablegc": true,
"plugins": [
  {"Type": "../x", "ipam": {"type": "/y", "k": 1, "k": 2}},
  null,
  {"capabilities": {"a.b": 1, "mac": "yes"}, "runtimeConfig": {}, "m": 1, "m": 1}]}`},
			want: []string{
				"a:1:2: warning: é=1e999: is not a key", `a:1:14: error: name="a/b"`, "a:2:26: error: cniVersions[1]=7",
				`a:3:3: error: cniVersions="1.1"`,
				"a:3:11: error: disablegc=true", `a:5:4: error: plugins[0]: type="../x"`,
				`a:5:29: error: plugins[0]: ipam.type="/y"`,
				"a:5:51: error: k=2: the key is given twice", "a:6:3: error: plugins[1]: decode JSON: found null",
				`a:7:3: error: plugins[2]: type="": is missing`,
				"a:7:21: error: plugins[2]: capabilities.a.b=1", "a:7:31: error: plugins[2]: capabilities.mac",
				"a:7:46: warning: plugins[2]: runtimeConfig={}: is reserved",
				"a:7:75: error: m=1: the key is given twice",
			},
		},
		"other files": {
			files: map[string]string{
				"a": `{"cniVersion":"1.1.0","name":"net"}`, "b.conf": `{"name":"net"}`, "net/1.conf": `{,`,
				"net/2.conf": `{"type":7}`, "net/3.conf": ` {"type":"absent"}`,
			},
			plugins: map[string]script{},
			want: []string{
				`a:1:23: warning: name="net": is also the network name in b.conf`, "net/1.conf:1:2: error: invalid character",
				"net/2.conf:1:2: error: type=7", `net/3.conf:1:3: error: execute plugin "absent": plugin missing`,
			},
		},
		"plugins": {
			files: map[string]string{"a": negotiable}, plugins: map[string]script{"a": nil, "b": supports("0.3.1")},
			want: []string{
				"a:1:80: warning: plugins[0]: plugin scripted-a does not answer VERSION",
				"a:1:108: warning: plugins[0]: delegate scripted-i is unusable unless",
				"a:1:131: error: plugins[1]: plugin scripted-b supports CNI 0.3.1, but",
			},
		},
		"too many": {
			files: map[string]string{"a": `{"name":"n","plugins":[0` + strings.Repeat(",0", maxProblems) + "]}"},
			want:  slices.Repeat([]string{"a:1:"}, maxProblems),
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(writeFiles(t, test.files))
			var r Runner
			if test.plugins != nil {
				r = newKit(t, false, test.plugins).Runner
			}
			problems := r.Validate(t.Context(), "a")
			require.Len(t, problems, len(test.want))
			for i, p := range problems {
				assert.True(t, strings.HasPrefix(p.String(), test.want[i]), "%s, want %s", p, test.want[i])
			}
		})
	}
}

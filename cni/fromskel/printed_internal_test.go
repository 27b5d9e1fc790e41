package fromskel

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Unclosed nesting would be read once per brace, which would take minutes.
func TestEndlessNest(t *testing.T) {
	testenv.Long(t)
	const result = `{"cniVersion":"1.0.0"}`
	found, rest, err := findResult([]byte(result + strings.Repeat(`{"a":`, 1<<17)))
	assert.NoError(t, err)
	assert.Equal(t, result, string(found))
	assert.Len(t, rest, 5<<17)
}

// For any output of a callback, the function returns an error or a result, and the
// result is part of the output.
func FuzzFindResult(f *testing.F) {
	for _, seed := range []string{
		``, `{}`, `{"cniVersion":"1.0.0"}`, `a {b} {"cniVersion":"1.0.0"} c`,
		`0 {"cniVersion":""}c`, `{"code":7,"msg":"m"}`, `{"code":"x","msg":{}}`,
		`{"ips":[]}{"ips":[]}`, `{"level":"info","msg":"m","code":200}{"dns":{}}`, `{{"ip4":{}}`,
		`{"cniVersion":"1.0.0"`, "\x00{\"\xff\":1}",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, printed []byte) {
		before := bytes.Clone(printed)
		result, rest, err := findResult(printed)
		assert.Equal(t, before, printed)
		assert.Equal(t, err != nil, result == nil)
		assert.LessOrEqual(t, len(rest)+len(result), len(printed))
		if result != nil {
			var members map[string]json.RawMessage
			assert.NoError(t, json.Unmarshal(result, &members))
			assert.True(t, bytes.Contains(printed, result))
		}
	})
}

package document

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestErrorNamesTheCharacter(t *testing.T) {
	for text, want := range map[string]string{
		`{“a”: 1}`: `'“'`, `{"a": ü}`: `'ü'`, `"\ü"`: `ü`, "[1,\u00a02]": `'\u00a0'`, "{}😀": `'😀'`, "[\xfc]": `'\xfc'`,
		`["ü`: "unexpected end", "[x]": `'x'`,
	} {
		err := Unmarshal([]byte(text), new(any))
		require.ErrorContains(t, err, want)
		require.ErrorAs(t, err, new(*json.SyntaxError))
	}
	_, err := Parse([]byte(`{"a": ü}`))
	require.ErrorContains(t, err, "line 1, column 7: invalid character 'ü'")
}

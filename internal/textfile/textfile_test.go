package textfile_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/textfile"
)

func TestDecode(t *testing.T) {
	for data, want := range map[string]string{
		"":                         "",
		"a":                        "a",
		"ü\r\n":                    "ü\r\n",
		"\ufeffü":                  "ü",
		"\xff\xfe\xfc\x00\n\x00":   "ü\n",
		"\xfe\xff\x00\xfc\x00\x0a": "ü\n",
	} {
		text, err := textfile.Decode([]byte(data))
		require.NoError(t, err, "%q", data)
		assert.Equal(t, want, string(text))
	}
}

func TestDecodeNamesTheFirstInvalidByte(t *testing.T) {
	for data, place := range map[string]string{
		"\xfc":               "line 1, column 1",
		"größe\ngr\xf6\xdfe": "line 2, column 3",
		strings.Repeat("größe\n", 9999) + "\xc3": "line 10000, column 1",
	} {
		_, err := textfile.Decode([]byte(data))
		assert.EqualError(t, err, place+": the text is not UTF-8; save it as UTF-8")
	}
}

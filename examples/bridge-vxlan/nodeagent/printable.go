package nodeagent

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// Names and messages come from nodes, pods, files and other programs. The commands do not print them raw: a terminal would obey
// their control characters, and a line break would look like another finding.

// oneLine returns a text with escapes for all characters that are not printable.
func oneLine(text string) string { return escape(text, "") }

// word returns a text as one cell of a table, in quotes if necessary.
func word(text string) string {
	if strings.ContainsAny(text, ` "`) || oneLine(text) != text {
		return strings.ReplaceAll(strconv.Quote(text), " ", `\x20`)
	}
	return text
}

// escape does not change the characters in keep. Its escapes of characters are valid in a string of JSON, too.
func escape(text, keep string) string {
	var b strings.Builder
	for text != "" {
		r, size := utf8.DecodeRuneInString(text)
		switch {
		case r == utf8.RuneError && size == 1:
			fmt.Fprintf(&b, `\x%02x`, text[0])
		case unicode.IsGraphic(r) || strings.ContainsRune(keep, r):
			b.WriteRune(r)
		case r == '\n':
			b.WriteString(`\n`)
		default:
			for _, unit := range utf16.AppendRune(nil, r) {
				fmt.Fprintf(&b, `\u%04x`, unit)
			}
		}
		text = text[size:]
	}
	return b.String()
}

// terminal escapes all output except line breaks and tabs. Each write must have whole characters.
type terminal struct{ to io.Writer }

// Write implements [io.Writer].
func (t terminal) Write(text []byte) (int, error) {
	if _, err := io.WriteString(t.to, escape(string(text), "\n\t")); err != nil {
		return 0, err
	}
	return len(text), nil
}

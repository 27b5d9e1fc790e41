package document

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Unmarshal is [json.Unmarshal] with an error that names an invalid character. Package json prints its first byte as a
// letter of Latin-1.
func Unmarshal(text []byte, into any) error {
	err := json.Unmarshal(text, into)
	var syntax *json.SyntaxError
	if !errors.As(err, &syntax) || len(text) == 0 {
		return err
	}

	at := faultAt(text, syntax)
	if text[at] < utf8.RuneSelf {
		return err
	}

	r, size := utf8.DecodeRune(text[at:])
	name := strconv.QuoteRune(r)
	if size == 1 { // not valid UTF-8
		name = fmt.Sprintf(`'\x%02x'`, text[at])
	}

	replacer := strings.NewReplacer(
		strconv.QuoteRune(rune(text[at])), name,
		// Go 1.27 quotes an invalid escape sequence like this.
		strconv.Quote(`\`+string(text[at:at+1])), strconv.Quote(`\`+string(text[at:at+size])),
	)
	return reworded{error: err, text: replacer.Replace(err.Error())}
}

// faultAt returns the offset of the first byte of the character that caused a syntax error.
func faultAt(text []byte, syntax *json.SyntaxError) int {
	last := max(0, min(int(syntax.Offset), len(text))-1)
	if r, size := utf8.DecodeLastRune(text[:last+1]); r != utf8.RuneError { // Go 1.27 counts the whole character
		return last + 1 - size
	}
	return last
}

// reworded wraps an error and replaces its message.
type reworded struct {
	error
	text string
}

func (e reworded) Error() string { return e.text }

func (e reworded) Unwrap() error { return e.error }

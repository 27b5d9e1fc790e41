// Package textfile turns the bytes of a user's file into UTF-8. It is apart from package document, because package cni
// must not link golang.org/x/text.
package textfile

import (
	"errors"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/cnikit/cnikit/internal/document"
)

// Decode accepts UTF-8, and UTF-16 with a byte order mark, as Windows tools write it. The result has no mark. An error
// has the place of the first invalid byte.
func Decode(data []byte) ([]byte, error) {
	text, valid, err := transform.Bytes(unicode.BOMOverride(encoding.UTF8Validator), data)
	if err != nil {
		reason := errors.New("the text is not UTF-8; save it as UTF-8")
		return nil, &document.SyntaxError{Place: document.PlaceOf(data, valid), Err: reason}
	}
	return text, nil
}

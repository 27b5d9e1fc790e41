// Package text turns errors, names and lists into the lines that the agent prints.
//
// Names and messages come from nodes, pods, files and other programs. The commands do not print them raw: a terminal
// would obey their control characters, and a line break would look like another finding.
package text

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/reconcile"
)

// OneLine escapes all unprintable characters, including line breaks.
func OneLine(text string) string { return escape(text, "") }

// Word returns a text as one cell of a table, in quotes if necessary.
func Word(text string) string {
	if strings.ContainsAny(text, ` "`) || OneLine(text) != text {
		return strings.ReplaceAll(strconv.Quote(text), " ", `\x20`)
	}
	return text
}

// Cell joins values without blanks, so that scripts can split the columns.
func Cell[T any](values []T) string {
	return cmp.Or(strings.ReplaceAll(strings.Trim(fmt.Sprint(values), "[]"), " ", ","), "-")
}

// escape escapes the unprintable characters, except those in keep. Its character escapes are valid in JSON strings too.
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

// Terminal escapes all output except line breaks and tabs. Each write must have whole characters.
type Terminal struct{ To io.Writer }

// Write implements [io.Writer].
func (t Terminal) Write(text []byte) (int, error) {
	if _, err := io.WriteString(t.To, escape(string(text), "\n\t")); err != nil {
		return 0, err
	}
	return len(text), nil
}

// List splits a text at commas and spaces.
func List(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' || r == ' ' })
}

// Causes returns a line for each error, also for joined ones.
func Causes(errs ...error) []string { return Findings("", "", errs...).Strings() }

// Flatten returns the errors that [errors.Join] has joined. An error that adds text to its parts stays whole.
func Flatten(err error) []error {
	var joined interface{ Unwrap() []error }
	switch {
	case err == nil:
		return nil
	case !errors.As(err, &joined) || err.Error() != fmt.Sprint(errors.Join(joined.Unwrap()...)):
		return []error{err}
	}

	var errs []error
	for _, e := range joined.Unwrap() {
		errs = append(errs, Flatten(e)...)
	}
	return errs
}

// Findings returns a finding for each error, also for joined ones, with the same text. An error that is or wraps a
// finding keeps its level, code and subject; the arguments are the defaults.
func Findings(code, subject string, errs ...error) (all reconcile.Findings) {
	for _, err := range Flatten(errors.Join(errs...)) {
		var inner reconcile.Finding
		var field *cni.FieldError
		if !errors.As(err, &inner) && errors.As(err, &field) {
			inner.Fix = field.Fix
		}

		f := reconcile.Finding{
			Level: inner.Level, Code: cmp.Or(inner.Code, code), Subject: cmp.Or(inner.Subject, subject),
			Message: err.Error(),
		}
		if message, ok := strings.CutSuffix(f.Message, "; "+inner.Fix); ok && inner.Fix != "" {
			f.Message, f.Fix = message, inner.Fix // unless a wrapper has appended its own words
		}
		all = append(all, f)
	}
	return all
}

// Lines returns a finding for each line of a part that reports only text.
func Lines(code, subject string, lines ...string) (all reconcile.Findings) {
	for _, line := range lines {
		all = append(all, reconcile.Finding{Code: code, Subject: subject, Message: line})
	}
	return all
}

// Join returns the text of several findings as one line.
func Join(all reconcile.Findings) string { return strings.Join(all.Strings(), "; ") }

// Coded returns a finding as one line that ends in its code.
func Coded(f reconcile.Finding) string {
	if f.Code == "" {
		return OneLine(f.Error())
	}
	return OneLine(f.Error() + " [" + f.Code + "]")
}

// SameCause reports whether two findings are about one fault, perhaps in other words.
func SameCause(a, b reconcile.Finding) bool {
	if a.Subject != "" && a.Subject == b.Subject && a.Code == b.Code {
		return true
	}
	return a.Error() == b.Error()
}

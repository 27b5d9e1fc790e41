package fromskel

import (
	"bytes"
	"encoding/json"
	"errors"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// captureStdout returns what fn writes to standard output. If fn panics, the text is printed instead. The caller holds
// callbackLock.
func captureStdout(fn func() error) (printed []byte, err error) {
	restore, err := redirect()
	if err != nil {
		return nil, cni.Errorf(cni.CodeIO, "capture standard output: %w", err)
	}

	returned := false
	defer func() {
		printed = restore()
		if !returned {
			forwardOutput(printed)
		}
	}()

	err = fn()
	returned = true
	return nil, err
}

// document is a JSON object in printed text.
type document struct {
	from, to int
	members  map[string]json.RawMessage
}

// findResult splits a callback's output into the result, which may be surrounded by other text, and the remaining
// text. An error document is returned as an error. Two documents are an error, even if they are equal.
func findResult(printed []byte) (result, rest []byte, err error) {
	found := protocolDocuments(printed)
	switch {
	case len(found) == 0:
		return nil, bytes.TrimSpace(printed),
			cni.Errorf(cni.CodeInternal, "the Add callback printed no result; types.PrintResult prints one")
	case len(found) > 1:
		return nil, bytes.TrimSpace(printed),
			cni.Errorf(cni.CodeInternal, "the Add callback printed %d results or errors; it must print only one", len(found))
	}

	d := found[0]
	result = printed[d.from:d.to]
	rest = bytes.TrimSpace(slices.Concat(bytes.TrimSpace(printed[:d.from]), printed[d.to:]))
	if !d.isError() {
		return result, rest, nil
	}

	var reported cni.Error
	if err := json.Unmarshal(result, &reported); err != nil {
		return nil, rest, cni.Errorf(cni.CodeInternal, "the Add callback printed a bad error: %w", err)
	}
	return nil, rest, &reported
}

// protocolDocuments returns the JSON objects that may be meant for the runtime, as opposed to JSON log lines. An object
// that is the whole output always counts. Otherwise it returns error documents and objects with a cniVersion, or if
// there are none, objects that look like a result.
func protocolDocuments(printed []byte) (found []document) {
	all := documentsIn(printed)
	if len(all) == 1 && len(bytes.TrimSpace(printed)) == all[0].to-all[0].from {
		return all
	}

	for _, is := range []func(document) bool{document.hasVersion, document.looksLikeResult} {
		for _, d := range all {
			if is(d) || d.isError() {
				found = append(found, d)
			}
		}
		if len(found) > 0 {
			return found
		}
	}
	return nil
}

// documentsIn returns the outermost JSON objects in a text. It gives up on text that it would have to rescan many
// times, such as deeply nested objects that are never closed.
func documentsIn(text []byte) (all []document) {
	const maxRescans = 64 // of the whole text
	for at, wasted := 0, 0; wasted <= maxRescans*len(text); {
		next := bytes.IndexByte(text[at:], '{')
		if next < 0 {
			break
		}
		at += next

		d := document{from: at}
		decoder := json.NewDecoder(bytes.NewReader(text[at:]))
		if err := decoder.Decode(&d.members); err != nil {
			wasted += bytesConsumed(err, len(text)-at)
			at++
			continue
		}

		at += int(decoder.InputOffset())
		d.to = at
		all = append(all, d)
	}
	return all
}

// bytesConsumed returns how much the decoder read before the error.
func bytesConsumed(err error, all int) int {
	var syntax *json.SyntaxError
	if errors.As(err, &syntax) {
		return int(syntax.Offset)
	}
	return all
}

func (d document) has(keys ...string) bool {
	for _, key := range keys {
		if _, ok := d.members[key]; ok {
			return true
		}
	}
	return false
}

func (d document) hasVersion() bool { return d.has("cniVersion") }

func (d document) looksLikeResult() bool {
	return d.has("interfaces", "ips", "routes", "dns", "ip4", "ip6")
}

// isError reports whether the document is an error of the specification, and not a log line with a code.
func (d document) isError() bool {
	for key := range d.members {
		if !strings.Contains(" cniVersion code msg details ", " "+key+" ") {
			return false
		}
	}
	return d.has("code") && d.has("msg")
}

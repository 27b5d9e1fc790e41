package document

import (
	"bytes"
	"context"
	"encoding/json"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/internal/ordered"
)

// maxEntries bounds the memory and the search of a request that has many delegates. The oldest entry goes first.
const maxEntries = 32

// A Memo lets the handlers that serve one request in one process share what they have parsed.
//
// Handlers exchange text, and any wrapper between them may edit it. A value is therefore found only by its type and the
// exact text that it stands for, and a handler that misses parses the text as if it ran alone.
//
// A Memo is safe for concurrent use. The nil Memo remembers nothing.
type Memo struct {
	mu      sync.Mutex
	entries []memoEntry
}

type memoEntry struct {
	text  []byte
	value any
}

type memoKey struct{}

// WithMemo returns a context that has a Memo. It keeps that of an outer handler.
func WithMemo(ctx context.Context) context.Context {
	if MemoOf(ctx) != nil {
		return ctx
	}
	return context.WithValue(ctx, memoKey{}, &Memo{})
}

// MemoOf returns the Memo of the request, or nil.
func MemoOf(ctx context.Context) *Memo {
	m, _ := ctx.Value(memoKey{}).(*Memo)
	return m
}

// Recall returns the newest value of type V for a text. The caller must not change it.
func Recall[V any](m *Memo, text []byte) (value V, ok bool) {
	if m == nil {
		return value, false
	}
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, e := range slices.Backward(m.entries) {
		if found, ok := e.value.(V); ok && bytes.Equal(e.text, text) {
			return found, true
		}
	}
	return value, false
}

// Remember stores a value, which nobody may change afterwards. It copies the text, which a wrapper may edit in place.
func (m *Memo) Remember(text []byte, value any) {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()

	if len(m.entries) == maxEntries {
		m.entries = slices.Delete(m.entries, 0, 1)
	}
	m.entries = append(m.entries, memoEntry{bytes.Clone(text), value})
}

// Parse is [ordered.Parse] for a text that the request may have seen before. The values of the members are shared.
func (m *Memo) Parse(text []byte) (ordered.Object, error) {
	if o, ok := Recall[ordered.Object](m, text); ok {
		return slices.Clone(o), nil
	}

	o, err := ordered.Parse(text)
	if err == nil {
		m.Remember(text, slices.Clone(o))
	}
	return o, err
}

// Encode returns the text of an object, which [Memo.Parse] then need not parse.
func (m *Memo) Encode(o ordered.Object) json.RawMessage {
	text := o.Encode()
	m.Remember(text, slices.Clone(o))
	return text
}

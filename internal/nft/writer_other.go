//go:build !linux

package nft

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/netns"
)

var errNoTables = fmt.Errorf("nftables needs Linux: %w", errors.ErrUnsupported)

// Writer cannot exist on this platform; see the Linux documentation.
type Writer struct{}

// WriteTable is not supported on this platform.
func WriteTable(byte, string) (*Writer, error) { return nil, errNoTables }

// Close does nothing on this platform.
func (w *Writer) Close() {}

// Read is not supported on this platform.
func (w *Writer) Read() (Ruleset, error) { return Ruleset{}, errNoTables }

// Update is not supported on this platform.
func (w *Writer) Update(_, _ Ruleset) error { return errNoTables }

// Try is not supported on this platform.
func (w *Writer) Try(Ruleset) error { return errNoTables }

// Remove is not supported on this platform.
func (w *Writer) Remove() error { return errNoTables }

// Forget is not supported on this platform.
func (w *Writer) Forget(func(Flow) bool) error { return errNoTables }

// Forget is not supported on this platform.
func Forget(*netns.NS, func(Flow) bool) error { return errNoTables }

// Watcher cannot exist on this platform; see the Linux documentation.
type Watcher struct{}

// Watcher is not supported on this platform.
func (w *Writer) Watcher() (*Watcher, error) { return nil, errNoTables }

// Close does nothing on this platform.
func (w *Watcher) Close() {}

// Wrote does nothing on this platform.
func (w *Watcher) Wrote() {}

// Run does nothing on this platform.
func (w *Watcher) Run(context.Context, func()) {}

func (Line) sum() digest { return digest{} }

//go:build !linux

package nft

import (
	"errors"
	"fmt"
)

var errNoTables = fmt.Errorf("nftables needs Linux: %w", errors.ErrUnsupported)

// Writer cannot exist on this platform; see the Linux documentation.
type Writer struct{ Port uint32 }

// WriteTable is not supported on this platform.
func WriteTable(byte, string) (*Writer, error) { return nil, errNoTables }

// Close does nothing on this platform.
func (w *Writer) Close() {}

// Read is not supported on this platform.
func (w *Writer) Read() (Ruleset, error) { return Ruleset{}, errNoTables }

// Update is not supported on this platform.
func (w *Writer) Update(_, _ Ruleset) error { return errNoTables }

// Remove is not supported on this platform.
func (w *Writer) Remove() error { return errNoTables }

// Forget is not supported on this platform.
func (w *Writer) Forget(func(Flow) bool) error { return errNoTables }

func (Line) sum() digest { return digest{} }

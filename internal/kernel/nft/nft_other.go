//go:build !linux

package nft

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

var errNoTables = fmt.Errorf("nftables needs Linux: %w", errors.ErrUnsupported)

// Objects is not supported on this platform.
func Objects(*netns.NS) ([]Object, error) { return nil, errNoTables }

// Flush is not supported on this platform.
func Flush(*netns.NS) error { return errNoTables }

// HasRules is not supported on this platform.
func HasRules(byte, string, ...string) (bool, error) { return false, errNoTables }

// Conn cannot exist on this platform; see the Linux documentation.
type Conn struct{}

// Open is not supported on this platform.
func Open(*netns.NS, byte, string) (*Conn, error) { return nil, errNoTables }

// Close does nothing on this platform.
func (c *Conn) Close() {}

// Read is not supported on this platform.
func (c *Conn) Read() (Table, error) { return Table{}, errNoTables }

// Update is not supported on this platform.
func (c *Conn) Update(_, _ Table) error { return errNoTables }

// Try is not supported on this platform.
func (c *Conn) Try(Table) error { return errNoTables }

// Remove is not supported on this platform.
func (c *Conn) Remove() error { return errNoTables }

// Watcher cannot exist on this platform; see the Linux documentation.
type Watcher struct{}

// Watcher is not supported on this platform.
func (c *Conn) Watcher() (*Watcher, error) { return nil, errNoTables }

// Close does nothing on this platform.
func (w *Watcher) Close() {}

// Wrote does nothing on this platform.
func (w *Watcher) Wrote() {}

// Run does nothing on this platform.
func (w *Watcher) Run(context.Context, func()) {}

// Poller cannot exist on this platform; see the Linux documentation.
type Poller struct{}

// SharePoller returns ctx on this platform.
func SharePoller(ctx context.Context) (context.Context, *Poller) { return ctx, &Poller{} }

// Run does nothing on this platform.
func (p *Poller) Run(context.Context) error { return nil }

// NewRule returns a rule without expressions on this platform.
func NewRule(comment string, _ ...Expr) Rule { return Rule{Comment: comment} }

// Is is empty on this platform.
func Is(Field, ...byte) Expr { return nil }

// AtLeast is empty on this platform.
func AtLeast(Field, ...byte) Expr { return nil }

// Between is empty on this platform.
func Between(_ Field, _, _ []byte) Expr { return nil }

// Has is empty on this platform.
func Has(Field, uint32) Expr { return nil }

// In is empty on this platform.
func In(string, ...Field) Expr { return nil }

// NotIn is empty on this platform.
func NotIn(string, ...Field) Expr { return nil }

// VerdictMap is empty on this platform.
func VerdictMap(string, ...Field) Expr { return nil }

// Accept is empty on this platform.
func Accept() Expr { return nil }

// Drop is empty on this platform.
func Drop() Expr { return nil }

// Goto is empty on this platform.
func Goto(string) Expr { return nil }

// Jump is empty on this platform.
func Jump(string) Expr { return nil }

// Return is empty on this platform.
func Return() Expr { return nil }

// Remember is empty on this platform.
func Remember(string, ...Field) Expr { return nil }

// Limit is empty on this platform.
func Limit(string, Field, Rate) Expr { return nil }

// Log is empty on this platform.
func Log(uint16, string) Expr { return nil }

// Count is empty on this platform.
func Count(string) Expr { return nil }

// CountBy is empty on this platform.
func CountBy(string, ...Field) Expr { return nil }

// Counters is not supported on this platform.
func (c *Conn) Counters() (map[string]uint64, error) { return nil, errNoTables }

// Listener cannot exist on this platform; see the Linux documentation.
type Listener struct{}

// Listen is not supported on this platform.
func Listen(uint16) (*Listener, error) { return nil, errNoTables }

// Close does nothing on this platform.
func (l *Listener) Close() {}

// Run is not supported on this platform.
func (l *Listener) Run(context.Context, func(Logged)) error { return errNoTables }

// Elements is not supported on this platform.
func (c *Conn) Elements(string) ([]Element, error) { return nil, errNoTables }

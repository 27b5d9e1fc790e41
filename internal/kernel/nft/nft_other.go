//go:build !linux

package nft

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// This file has only the parts that portable code names. The Linux files document them.

var errNoTables = fmt.Errorf("nftables needs Linux: %w", errors.ErrUnsupported)

func Objects(*netns.NS) ([]Object, error) { return nil, errNoTables }

func Flush(*netns.NS) error { return errNoTables }

func HasRules(byte, string, ...string) (bool, error) { return false, errNoTables }

func LacksBridgeRules() bool { return true }

func ProbeFIB() error { return errNoTables }

type Conn struct{}

func Open(*netns.NS, byte, string) (*Conn, error) { return nil, errNoTables }

func (c *Conn) Close() {}

func (c *Conn) Read() (Table, error) { return Table{}, errNoTables }

func (c *Conn) Update(_, _ Table) error { return errNoTables }

func (c *Conn) Try(Table) error { return errNoTables }

func (c *Conn) Remove() error { return errNoTables }

type watcher struct{ writer *Conn }

func (k *Keeper) Wrote() {}

func (k *Keeper) Watch(ctx context.Context, _ func()) error {
	<-ctx.Done()
	return nil
}

type Poller struct{}

func SharePoller(ctx context.Context) (context.Context, *Poller) { return ctx, &Poller{} }

func (p *Poller) Run(context.Context) error { return nil }

func NewRule(comment string, _ ...Expr) Rule { return Rule{Comment: comment} }

func Is(Field, ...byte) Expr { return nil }

func IsNot(Field, ...byte) Expr { return nil }

func AtLeast(Field, ...byte) Expr { return nil }

func Between(_ Field, _, _ []byte) Expr { return nil }

func Has(Field, uint32) Expr { return nil }

func BitsAre(_ Field, _, _ []byte) Expr { return nil }

func BitsAreNot(_ Field, _, _ []byte) Expr { return nil }

func LacksSYN() Expr { return nil }

func In(string, ...Field) Expr { return nil }

func NotIn(string, ...Field) Expr { return nil }

func VerdictMap(string, ...Field) Expr { return nil }

func Accept() Expr { return nil }

func Drop() Expr { return nil }

func Goto(string) Expr { return nil }

func Jump(string) Expr { return nil }

func Return() Expr { return nil }

func Remember(string, ...Field) Expr { return nil }

func Limit(string, Field, Rate) Expr { return nil }

func Log(uint16, string) Expr { return nil }

func Count(string) Expr { return nil }

func CountBy(string, ...Field) Expr { return nil }

func (c *Conn) Counters() (map[string]uint64, error) { return nil, errNoTables }

type Listener struct{}

func Listen(uint16) (*Listener, error) { return nil, errNoTables }

func (l *Listener) Close() {}

func (l *Listener) Run(context.Context, func(Logged)) error { return errNoTables }

func (c *Conn) Elements(string) ([]Element, error) { return nil, errNoTables }

//go:build !linux

package confdir

import (
	"context"
	"errors"
)

func readMapped(string) []byte { return nil }

// AwaitRead needs Linux.
func AwaitRead(context.Context, string, func() error) error { return errors.ErrUnsupported }

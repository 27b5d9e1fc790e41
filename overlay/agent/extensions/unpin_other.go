//go:build !linux

package extensions

import (
	"context"
	"errors"
)

func removeWithoutBPF(context.Context, string) error { return errors.ErrUnsupported }

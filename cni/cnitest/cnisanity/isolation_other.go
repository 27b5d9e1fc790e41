//go:build !linux

package main

import (
	"context"
	"errors"
	"fmt"
)

func (child) enter(context.Context) (int, error) {
	return exitUnable, fmt.Errorf("plugins can be examined on Linux only: %w", errors.ErrUnsupported)
}

func (c child) runInit(ctx context.Context) (int, error) { return c.enter(ctx) }

func isIsolated() bool { return false }

func isInit() bool { return false }

func unprivileged() bool { return false }

func hideMachine(_, _ []string) error { return nil }

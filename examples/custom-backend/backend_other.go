//go:build !linux

package main

import (
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/overlay"
)

func newBackend() (overlay.Backend, error) {
	return nil, fmt.Errorf("the backend needs Linux: %w", errors.ErrUnsupported)
}

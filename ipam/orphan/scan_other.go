//go:build !linux

package orphan

import (
	"errors"
	"fmt"
)

func scan(Network) (scanResult, error) {
	return scanResult{}, fmt.Errorf("containers run only on Linux: %w", errors.ErrUnsupported)
}

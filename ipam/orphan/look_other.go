//go:build !linux

package orphan

import (
	"errors"
	"fmt"
)

func look(Network) (sight, error) {
	return sight{}, fmt.Errorf("containers run only on Linux: %w", errors.ErrUnsupported)
}

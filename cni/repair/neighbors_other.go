//go:build !linux

package repair

import (
	"context"
	"errors"
)

type (
	podPort    struct{}
	tableCache struct{}
	search     struct{}
)

func (neighborStore) withChanges(context.Context, func([]change) error) error {
	return errors.ErrUnsupported
}

func (search) run(context.Context, string) error { return errors.ErrUnsupported }

func (bridgeStore) protectPorts([]string) {}

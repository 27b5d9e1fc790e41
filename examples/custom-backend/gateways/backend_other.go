//go:build !linux

package gateways

import (
	"context"
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

var errLinux = fmt.Errorf("the backend needs Linux: %w", errors.ErrUnsupported)

type backend struct{}

// New returns a backend that fails, because it needs Linux.
func New() overlay.Backend { return backend{} }

func (backend) Name() string                                           { return "gateways" }
func (backend) Overhead() int                                          { return 0 }
func (backend) Describe() overlay.Description                          { return overlay.Description{} }
func (backend) Targets() []reconcile.Target                            { return nil }
func (backend) SetTopology(overlay.Topology) error                     { return errLinux }
func (backend) Watch(context.Context, func(...reconcile.Target)) error { return errLinux }
func (backend) Cleanup(context.Context) error                          { return errLinux }

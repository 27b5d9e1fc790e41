//go:build !linux

package routed

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

var errUnsupported = fmt.Errorf("the backend needs Linux: %w", errors.ErrUnsupported)

type kernel struct{}

func (*backend) Watch(context.Context, func(...reconcile.Target)) error { return errUnsupported }
func (*backend) Cleanup(context.Context) error                          { return errUnsupported }
func (*backend) Close() error                                           { return nil }
func (*backend) sysctlConn() (hostnet.SysctlConn, error)                { return nil, errUnsupported }
func (*backend) underlayFindings() reconcile.Findings                   { return nil }
func (*backend) podMTU() int                                            { return 0 }
func (*backend) entries() hostnet.Entries                               { return hostnet.Entries{} }

func (*backend) deviceStore() batch.Store[string, string] {
	return batch.Failing[string, string](errUnsupported)
}

func (*backend) routeStore() batch.Store[netip.Prefix, route] {
	return batch.Failing[netip.Prefix, route](errUnsupported)
}

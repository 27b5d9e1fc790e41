//go:build !linux

package segments

import (
	"context"
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay/internal/batch"
)

// kernel is not supported on this platform. The Linux files document the methods.
type kernel struct{}

func newKernel(*Set, string) *kernel { return &kernel{} }

func removeAll(string) error { return errors.ErrUnsupported }

func (*kernel) watch(context.Context) error { return errors.ErrUnsupported }

func (*kernel) close() {}

func (*kernel) countPorts() map[segment.ID]int { return nil }

func (*kernel) handoverStore() batch.Store[string, string] {
	return batch.Failing[string, string](errors.ErrUnsupported)
}

func (*kernel) segmentStore() batch.Store[segment.ID, state] {
	return batch.Failing[segment.ID, state](errors.ErrUnsupported)
}

func (*kernel) remoteStore() batch.Store[netip.Addr, struct{}] {
	return batch.Failing[netip.Addr, struct{}](errors.ErrUnsupported)
}

func (*kernel) portStore() batch.Store[string, port] {
	return batch.Failing[string, port](errors.ErrUnsupported)
}

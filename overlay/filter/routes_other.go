//go:build !linux

package filter

import (
	"context"
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay"
)

// routes cannot be read on this platform.
type routes struct{}

func (f *Backend) withRoutes(func(*routes) error) error { return errors.ErrUnsupported }

func (r *routes) to(netip.Addr) exit { return exit{} }

func (r *routes) isLocal(netip.Addr) bool { return false }

func (r *routes) linkHas(string, netip.Addr) bool { return false }

func (r *routes) outward(*nodes, linkTest) ([]route, int, error) {
	return nil, 0, errors.ErrUnsupported
}

func (r *routes) allLinks(context.Context) ([]link, error) { return nil, errors.ErrUnsupported }

func (r *routes) mayHaveVXLAN(*nl.View, overlay.Packets) bool { return true }

func (r *routes) filtersBridge(string, bool) bool { return false }

func (r *routes) hasStrictRPFilter(string) bool { return false }

//go:build !linux

package firewall

import (
	"errors"
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Drops is not supported on this platform.
func Drops(*netns.NS, Packet) (string, error) { return "", errors.ErrUnsupported }

// Firewall cannot read rules on this platform; see the Linux documentation.
type Firewall struct{ Skip string }

// Evaluate is not supported on this platform.
func (f *Firewall) Evaluate(*Cache, []Packet) ([]Result, error) { return nil, errors.ErrUnsupported }

// Admits is not supported on this platform.
func (f *Firewall) Admits(*Cache, string, []netip.Prefix) (bool, error) {
	return false, errors.ErrUnsupported
}

// Admit is not supported on this platform.
func (f *Firewall) Admit(string, []netip.Prefix) error { return errors.ErrUnsupported }

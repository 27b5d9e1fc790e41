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

// Judge is not supported on this platform.
func (f *Firewall) Judge(*Inquiry, []Packet) ([]Fate, error) { return nil, errors.ErrUnsupported }

// Admits is not supported on this platform.
func (f *Firewall) Admits(*Inquiry, string, []netip.Prefix) (bool, error) {
	return false, errors.ErrUnsupported
}

// Admit is not supported on this platform.
func (f *Firewall) Admit(string, []netip.Prefix) error { return errors.ErrUnsupported }

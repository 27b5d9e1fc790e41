//go:build !linux

package nat

import (
	"errors"
	"fmt"
	"net/netip"
)

var errUnsupported = fmt.Errorf("translation of addresses needs Linux: %w", errors.ErrUnsupported)

// Masquerade cannot exist on this platform; see the Linux documentation.
type Masquerade struct{}

// WithoutPairTables returns false.
func WithoutPairTables() bool { return false }

// OpenMasquerade is not supported on this platform.
func OpenMasquerade(string) (*Masquerade, error) { return nil, errUnsupported }

// Close does nothing.
func (m *Masquerade) Close() {}

// Add is not supported on this platform.
func (m *Masquerade) Add(Owner, ...netip.Prefix) error { return errUnsupported }

// Check is not supported on this platform.
func (m *Masquerade) Check(Owner, ...netip.Prefix) error { return errUnsupported }

// Delete is not supported on this platform.
func (m *Masquerade) Delete(Owner) error { return errUnsupported }

// DeleteOwn is not supported on this platform.
func (m *Masquerade) DeleteOwn(Owner) error { return errUnsupported }

// GC is not supported on this platform.
func (m *Masquerade) GC(string, ...Owner) error { return errUnsupported }

// Usable is not supported on this platform.
func (m *Masquerade) Usable() error { return errUnsupported }

// Retire is not supported on this platform.
func (m *Masquerade) Retire() error { return errUnsupported }

// RetireUnused is not supported on this platform.
func (m *Masquerade) RetireUnused() error { return errUnsupported }

// Created returns false.
func (m *Masquerade) Created() bool { return false }

// SourceMACs cannot exist on this platform; see the Linux documentation.
type SourceMACs struct{ Masquerade }

// OpenSourceMACs is not supported on this platform.
func OpenSourceMACs() (*SourceMACs, error) { return nil, errUnsupported }

// Add is not supported on this platform.
func (m *SourceMACs) Add(Owner, string, [6]byte) error { return errUnsupported }

// Check is not supported on this platform.
func (m *SourceMACs) Check(Owner, string, [6]byte) error { return errUnsupported }

// PortMap cannot exist on this platform; see the Linux documentation.
type PortMap struct{ Masquerade }

// OpenPortMap is not supported on this platform.
func OpenPortMap() (*PortMap, error) { return nil, errUnsupported }

// Add is not supported on this platform.
func (p *PortMap) Add(Owner, ...Target) error { return errUnsupported }

// Check is not supported on this platform.
func (p *PortMap) Check(Owner, ...Target) error { return errUnsupported }

// Occupied is not supported on this platform.
func (p *PortMap) Occupied(Owner, ...netip.Addr) (bool, error) { return false, errUnsupported }

// Vacate is not supported on this platform.
func (p *PortMap) Vacate(Owner, ...netip.Addr) error { return errUnsupported }

// Forget is not supported on this platform.
func (p *PortMap) Forget() error { return errUnsupported }

// Unfinished returns false.
func (p *PortMap) Unfinished() bool { return false }

// Finish is not supported on this platform.
func (p *PortMap) Finish() error { return errUnsupported }

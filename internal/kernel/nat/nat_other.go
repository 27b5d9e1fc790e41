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

// Missing returns nil.
func Missing(...string) map[string]bool { return nil }

// HasHostPorts returns false.
func HasHostPorts() bool { return false }

// DeleteFlowsOf is not supported on this platform.
func DeleteFlowsOf(...netip.Addr) error { return errUnsupported }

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

// Try is not supported on this platform.
func (m *Masquerade) Try() error { return errUnsupported }

// DeleteStale is not supported on this platform.
func (m *Masquerade) DeleteStale(Owner, func(Owner) bool, ...netip.Prefix) error {
	return errUnsupported
}

// Freed does nothing.
func (m *Masquerade) Freed() []netip.Addr { return nil }

// KeepRecords does nothing.
func (m *Masquerade) KeepRecords(string) {}

// Record is not supported on this platform.
func (m *Masquerade) Record(Owner, Link) error { return errUnsupported }

// Faults is not supported on this platform.
func (m *Masquerade) Faults(Host) (string, error) { return "", errUnsupported }

// Repair is not supported on this platform.
func (m *Masquerade) Repair(Host) error { return errUnsupported }

// Change is not supported on this platform.
func (m *Masquerade) Change(func() (func(), error), func() error) error { return errUnsupported }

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

// HasStale is not supported on this platform.
func (p *PortMap) HasStale(Owner, func(Owner) bool, ...netip.Addr) (bool, error) {
	return false, errUnsupported
}

// DeleteStale is not supported on this platform.
func (p *PortMap) DeleteStale(Owner, func(Owner) bool, ...netip.Addr) error { return errUnsupported }

// Has is not supported on this platform.
func (p *PortMap) Has(Owner) (bool, error) { return false, errUnsupported }

// Guard is not supported on this platform.
func (p *PortMap) Guard() error { return errUnsupported }

// NoteOpened is not supported on this platform.
func (p *PortMap) NoteOpened(string) error { return errUnsupported }

// NoteClosed is not supported on this platform.
func (p *PortMap) NoteClosed(string) error { return errUnsupported }

// Opened is not supported on this platform.
func (p *PortMap) Opened() ([]string, bool, error) { return nil, false, errUnsupported }

// LoopbackTargets is not supported on this platform.
func (p *PortMap) LoopbackTargets(string) ([]netip.Addr, error) { return nil, errUnsupported }

// BesideReference does nothing.
func (p *PortMap) BesideReference() bool { return false }

// Exempt is not supported on this platform.
func (m *Masquerade) Exempt(Owner, netip.Addr, ...netip.Prefix) error { return errUnsupported }

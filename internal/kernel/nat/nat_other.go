//go:build !linux

package nat

import (
	"errors"
	"fmt"
	"net/netip"
)

// This file has only the parts that portable code names. The Linux files document them.

var errUnsupported = fmt.Errorf("NAT needs Linux: %w", errors.ErrUnsupported)

type Masquerade struct{}

func Missing(...string) map[string]bool { return nil }

func LacksPortMap() bool { return true }

func HasHostPorts() bool { return false }

func DeleteFlowsOf(...netip.Addr) error { return errUnsupported }

func OpenMasquerade(string) (*Masquerade, error) { return nil, errUnsupported }

func (m *Masquerade) Close() {}

func (m *Masquerade) Add(Owner, ...netip.Prefix) error { return errUnsupported }

func (m *Masquerade) Check(Owner, ...netip.Prefix) error { return errUnsupported }

func (m *Masquerade) Delete(Owner) error { return errUnsupported }

func (m *Masquerade) DeleteOwn(Owner) error { return errUnsupported }

func (m *Masquerade) GC(string, ...Owner) error { return errUnsupported }

func (m *Masquerade) Try() error { return errUnsupported }

func (m *Masquerade) DeleteStale(Owner, func(Owner) bool, ...netip.Prefix) error {
	return errUnsupported
}

func (m *Masquerade) Freed() []netip.Addr { return nil }

func (m *Masquerade) KeepRecords(string) {}

func (m *Masquerade) Record(Owner, Link) error { return errUnsupported }

func (m *Masquerade) Faults(Host) (Faults, error) { return Faults{}, errUnsupported }

func (m *Masquerade) Repair(Host) error { return errUnsupported }

func (m *Masquerade) Change(func() (func(), error), func() error) error { return errUnsupported }

func (m *Masquerade) Retire() error { return errUnsupported }

func (m *Masquerade) RetireUnused() error { return errUnsupported }

func (m *Masquerade) Created() bool { return false }

type SourceMACs struct{ Masquerade }

func OpenSourceMACs() (*SourceMACs, error) { return nil, errUnsupported }

func (m *SourceMACs) Add(Owner, string, [6]byte) error { return errUnsupported }

func (m *SourceMACs) Check(Owner, string, [6]byte) error { return errUnsupported }

type PortMap struct {
	Masquerade
	Vacant func(netip.Addr) bool
}

func OpenPortMap() (*PortMap, error) { return nil, errUnsupported }

func (p *PortMap) Add(Owner, ...Target) error { return errUnsupported }

func (p *PortMap) Check(Owner, ...Target) error { return errUnsupported }

func (p *PortMap) HasStale(Owner, func(Owner) bool, ...netip.Addr) (bool, error) {
	return false, errUnsupported
}

func (p *PortMap) DeleteStale(Owner, func(Owner) bool, ...netip.Addr) error { return errUnsupported }

func (p *PortMap) DeleteWithoutTable(Owner) error { return errUnsupported }

func (p *PortMap) Has(Owner) (bool, error) { return false, errUnsupported }

func (p *PortMap) Guard() error { return errUnsupported }

func (p *PortMap) NoteOpened(string) error { return errUnsupported }

func (p *PortMap) NoteClosed(string) error { return errUnsupported }

func (p *PortMap) Opened() ([]string, bool, error) { return nil, false, errUnsupported }

func (p *PortMap) LoopbackTargets(string) ([]netip.Addr, error) { return nil, errUnsupported }

func (p *PortMap) BesideReference() bool { return false }

func (m *Masquerade) Exempt(Owner, netip.Addr, ...netip.Prefix) error { return errUnsupported }

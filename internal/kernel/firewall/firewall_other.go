//go:build !linux

package firewall

import (
	"errors"
	"net/netip"
)

// This file has only the parts that portable code names. The Linux files document them.

type Firewall struct{ Skip, Except string }

type inputCache struct{}

func (f *Firewall) Evaluate(*Cache, []Packet) ([]Result, error) { return nil, errors.ErrUnsupported }

func (f *Firewall) Admits(*AdmitCache, string, Admission) (bool, error) {
	return false, errors.ErrUnsupported
}

func (f *Firewall) Admit(*AdmitCache, string, Admission) error { return errors.ErrUnsupported }

func HasVirtualService(netip.AddrPort) (bool, error) { return false, errors.ErrUnsupported }

//go:build !linux

package netns

import (
	"errors"
	"fmt"
)

// This file has only the parts that portable code names. The Linux files document them.

var errUnsupported = fmt.Errorf("network namespaces need Linux: %w", errors.ErrUnsupported)

type NS struct{}

func Open(string) (*NS, error) { return nil, errUnsupported }

func Current() (*NS, error) { return nil, errUnsupported }

func New() (*NS, error) { return nil, errUnsupported }

func Create(string) (*NS, error) { return nil, errUnsupported }

func Remove(string) error { return errUnsupported }

func (n *NS) Path() string { return "" }

func (n *NS) Fd() int { return -1 }

func (n *NS) Inode() uint64 { return 0 }

func (n *NS) Equal(*NS) bool { return false }

func (n *NS) Close() error { return nil }

func (n *NS) Do(func() error) error { return errUnsupported }

func (n *NS) Call(func() error) error { return errUnsupported }

type Mounts struct{}

func (m *Mounts) Do(func() error) error { return errUnsupported }

func (m *Mounts) Close() {}

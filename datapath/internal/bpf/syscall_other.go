//go:build !linux

package bpf

import (
	"errors"
	"os"
)

// Info needs Linux.
func Info[T byte | uint32](Object, []T) error { return errors.ErrUnsupported }

// Pin needs Linux.
func Pin(Object, string) error { return errors.ErrUnsupported }

// Open needs Linux.
func Open(string) (*os.File, error) { return nil, errors.ErrUnsupported }

// CheckPrivate needs Linux.
func CheckPrivate(string) error { return errors.ErrUnsupported }

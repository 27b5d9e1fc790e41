//go:build !linux

package wire

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
)

var errNotLinux = fmt.Errorf("a node agent needs Linux: %w", errors.ErrUnsupported)

func owner(fs.FileInfo) (int, error) { return 0, errNotLinux }

func peer(*net.UnixConn) (int, error) { return 0, errNotLinux }

// HungUp returns true: connections are refused on this system.
func HungUp(*net.UnixConn) bool { return true }

func identity(string) string { return "" }

// Volatile returns false.
func Volatile(string) bool { return false }

//go:build !linux

package extension

import (
	"errors"
	"fmt"
	"net"
	"os"

	"github.com/cilium/ebpf"
)

var errUnsupported = fmt.Errorf("extensions need Linux: %w", errors.ErrUnsupported)

func peerUID(*net.UnixConn) (int, error)                               { return 0, errUnsupported }
func withShortPath(string, func(string) error) error                   { return errUnsupported }
func topOfBPFFS(string) (string, error)                                { return "", errUnsupported }
func openPin(*os.File, string, int) (*ebpf.Program, error)             { return nil, errUnsupported }
func loadForFunction(*ebpf.ProgramSpec, uint32) (*ebpf.Program, error) { return nil, errUnsupported }

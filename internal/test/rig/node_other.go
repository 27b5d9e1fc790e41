//go:build !linux

package rig

import (
	"errors"
	"os/exec"
)

func dieWithThread(*exec.Cmd) {}

// Enter needs Linux.
func (Container) Enter(*exec.Cmd) error { return errors.ErrUnsupported }

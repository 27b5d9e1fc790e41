//go:build !linux

package lab

import (
	"errors"
	"os"
	"os/exec"
)

func flock(*os.File) error { return errors.ErrUnsupported }

func mountBPF(string) error   { return errors.ErrUnsupported }
func unmountBPF(string) error { return errors.ErrUnsupported }

func detach(*exec.Cmd) {}

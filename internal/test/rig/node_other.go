//go:build !linux

package rig

import "os/exec"

func dieWithThread(*exec.Cmd) {}

package cnitest

import "golang.org/x/sys/unix"

// nativeArch is how seccomp and ptrace identify this architecture.
const nativeArch = unix.AUDIT_ARCH_AARCH64

// modernize does nothing: the architecture never had the old calls.
func (c *call) modernize() {}

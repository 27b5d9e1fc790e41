//go:build !amd64 && !386

package nsthread

import "syscall"

const sysSetns = syscall.SYS_SETNS

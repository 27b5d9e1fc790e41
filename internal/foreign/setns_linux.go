//go:build !amd64 && !386

package foreign

import "syscall"

const sysSetns = syscall.SYS_SETNS

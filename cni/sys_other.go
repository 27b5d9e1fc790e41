//go:build !linux

package cni

import (
	"syscall"

	"github.com/cnikit/cnikit/internal/document"
)

// inspectNetNS returns netnsOther for every path: this system does not have network
// namespaces in the file system to compare with.
func inspectNetNS(*document.Memo, string) (netnsKind, error) { return netnsOther, nil }

// dieWithParent does nothing: not all of these systems support it.
func dieWithParent(*syscall.SysProcAttr) {}

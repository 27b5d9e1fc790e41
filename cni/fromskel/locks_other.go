//go:build !linux

package fromskel

import "github.com/cnikit/cnikit/internal/callbacks"

// handOverLocks does nothing, because only Linux lists the locks of a process.
func handOverLocks(*callbacks.History) (record func()) { return func() {} }

//go:build !linux

package disk

import (
	"io/fs"
	"time"
)

// Identity identifies the content of a file on Linux. On other systems, callers read the file every time.
type Identity struct{}

// Identify returns false.
func Identify(fs.FileInfo) (Identity, bool) { return Identity{}, false }

// Changed returns the zero time.
func (Identity) Changed() time.Time { return time.Time{} }

// WithoutCtime returns the identity unchanged.
func (i Identity) WithoutCtime() Identity { return i }

//go:build !linux

package attach

// Ahead is not supported on this platform; see the Linux documentation.
func Ahead(Point, string) ([]Program, error) { return nil, errUnsupported }

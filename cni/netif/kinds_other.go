//go:build !linux

package netif

// CheckKind is not supported on this platform.
func CheckKind(string) error { return errUnsupported }

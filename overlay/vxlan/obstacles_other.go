//go:build !linux

package vxlan

// Obstacles is not supported on this platform.
func (b *Backend) Obstacles() error { return errUnsupported }

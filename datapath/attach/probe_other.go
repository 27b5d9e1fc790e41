//go:build !linux

package attach

// Probe is not supported on this platform; see the Linux documentation.
func Probe() (Support, error) { return Support{}, errUnsupported }

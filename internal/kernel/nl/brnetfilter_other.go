//go:build !linux

package nl

// ReadBridgeNetfilter is not supported on this platform.
func ReadBridgeNetfilter(string) (BridgeNetfilter, error) {
	return BridgeNetfilter{}, errUnsupported
}

// EnableBridgeNetfilter is not supported on this platform.
func EnableBridgeNetfilter(string) error { return errUnsupported }

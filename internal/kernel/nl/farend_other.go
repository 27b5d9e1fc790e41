//go:build !linux

package nl

// FarEnds is not supported on this platform.
func (c *Conn) FarEnds(string) ([]FarEnd, error) { return nil, errUnsupported }

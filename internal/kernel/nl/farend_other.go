//go:build !linux

package nl

// FarEnds is not supported on this platform.
func (c *Conn) FarEnds(string) ([]FarEnd, error) { return nil, errUnsupported }

// FarEnds is not supported on this platform.
func (v *View) FarEnds(*Conn, string, map[int]FarEnd) ([]FarEnd, error) { return nil, errUnsupported }

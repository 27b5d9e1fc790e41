//go:build !linux

package disk

// CheckWritable finds no faults on this platform.
func CheckWritable(string) error { return nil }

// CheckAlive finds no faults on this platform.
func CheckAlive(string) error { return nil }

// CheckSpace finds no faults on this platform.
func CheckSpace(string, bool) error { return nil }

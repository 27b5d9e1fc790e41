//go:build !linux

package foreign

// Find finds nothing, because this system has no network namespaces.
func Find(string, string) (l Link, found bool) { return Link{}, false }

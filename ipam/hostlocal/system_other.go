//go:build !linux

package hostlocal

func (host) Identify(string) uint64 { return 0 }
func (host) IsLocal(string) bool    { return false }

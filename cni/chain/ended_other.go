//go:build !linux

package chain

func identify(string) *identity { return nil }

func (hostRefs) namespaceEnded(string) bool { return false }

func (hostRefs) absentFrom(string) bool { return false }

func (hostRefs) pathReplaced() bool { return false }

func (hostRefs) pathConfirmed() bool { return false }

func paired(string) bool { return true }

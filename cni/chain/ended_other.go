//go:build !linux

package chain

import "github.com/cnikit/cnikit/internal/kernel/netns"

func identify(string) *identity { return nil }

func identityOf(*netns.NS) *identity { return nil }

func inodeAt(string) uint64 { return 0 }

func (hostRefs) namespaceEnded(string) bool { return false }

func (hostRefs) absentFrom(string) bool { return false }

func paired(string) bool { return true }

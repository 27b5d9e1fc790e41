package testenv

import (
	"errors"
	"net"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// isolated reports whether no link but the loopback interface is up, as after "unshare -rnm".
func isolated() bool {
	links, err := net.Interfaces()
	for _, link := range links {
		if link.Flags&(net.FlagUp|net.FlagLoopback) == net.FlagUp {
			return false
		}
	}
	return err == nil
}

// LoopbackUp prepares for tests with servers on 127.0.0.1. After "unshare -rnm" the loopback interface is down.
// It ignores errors, because those tests then report that they cannot connect.
func LoopbackUp() {
	conn, err := nl.Open()
	if err != nil {
		return
	}
	defer conn.Close()

	if lo, err := conn.Link("lo"); err == nil && isolated() {
		_ = conn.SetUp(lo)
	}
}

// Downloads declares that a go command, whose output is given, may have needed modules that are not cached.
// A failed download counts as an unmet requirement only if the process has no network at all.
func Downloads(t testing.TB, output string) {
	t.Helper()
	if strings.Contains(output, "dial tcp") && isolated() {
		Need(t, "a network to download modules", errors.New(output))
	}
}

package names_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The test compares the rule for the names of interfaces with the kernel.
func TestInterfaceNamesOfTheKernel(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	conn, err := nl.OpenIn(ns)
	require.NoError(t, err)
	t.Cleanup(conn.Close)
	for name, verdict := range interfaceNames {
		if strings.Contains(name, "\x00") {
			continue // it would end the name in the request
		}
		err := conn.AddLink(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: name}})
		if err == nil {
			_, err = conn.Link(name) // an interface whose name '%' has not changed
		}
		assert.Equal(t, verdict == created, err == nil, "%q: %v", name, err)
	}
}

package nft_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestObjects writes with nft(8) and reads with this package, so that the two check each other.
func TestObjects(t *testing.T) {
	testenv.NetAdmin(t)
	ns := newNS(t)

	require.Empty(t, list(t, ns), "a new namespace has no nftables objects")

	run(t, ns, "add table inet left")
	require.Equal(t, []string{"table inet left"}, list(t, ns))

	write(t, ns, "inet")
	// The kernel skips a handle when it repeats a transaction after loading a module.
	_, handle, _ := strings.Cut(run(t, ns, "--handle", "list chain inet left forward"), "bytes 0 # handle ")
	require.ElementsMatch(t, []string{ // a set has no order
		"table inet left",
		"chain inet left forward",
		"rule inet left forward handle " + strings.Fields(handle)[0] + " counter",
		"set inet left members",
		"element inet left members 0a000001",
		"element inet left members 0a000002",
		"set inet left learned",
		"object inet left hits",
	}, list(t, ns))

	run(t, ns, "delete table inet left")
	require.Empty(t, list(t, ns))
}

func TestFlush(t *testing.T) {
	testenv.NetAdmin(t)
	ns := newNS(t)
	require.NoError(t, nft.Flush(ns), "an empty ruleset is not an error")
	write(t, ns, "inet")
	write(t, ns, "ip")
	require.NotEmpty(t, list(t, ns))
	require.NoError(t, nft.Flush(ns))
	require.Empty(t, list(t, ns))
}

func write(t *testing.T, ns *netns.NS, family string) {
	t.Helper()
	run(t, ns, "table "+family+` left {
		set members { type ipv4_addr; elements = { 10.0.0.2, 10.0.0.1 }; }
		set learned { type ipv4_addr; flags dynamic, timeout; elements = { 10.0.0.3 }; }
		counter hits { }
		chain forward { type filter hook forward priority 0; counter; }
	}`)
}

func run(t *testing.T, ns *netns.NS, args ...string) string {
	t.Helper()
	command := exec.CommandContext(t.Context(), testenv.Tool(t, "nft"), args...)
	var out []byte
	require.NoError(t, ns.Do(func() (err error) {
		out, err = command.CombinedOutput()
		return err
	}), "%s", &out)
	return string(out)
}

func list(t *testing.T, ns *netns.NS) []string {
	t.Helper()
	objects, err := nft.Objects(ns)
	require.NoError(t, err)
	var lines []string
	for _, o := range objects {
		lines = append(lines, o.String())
	}
	return lines
}

func newNS(t *testing.T) *netns.NS {
	t.Helper()
	ns, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	return ns
}

package nat

import (
	"errors"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func openOnNewNode[T any](t *testing.T, open func() (T, error)) (handle T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close() // the socket of the handle keeps it alive
	require.NoError(t, ns.Do(func() (err error) {
		handle, err = open()
		return err
	}))
	return handle
}

func onNewNode(t *testing.T, test func(*table)) {
	cnitest.Need(t, "nft_fib")
	for _, table := range []*table{
		openOnNewNode(t, OpenPortMap).table,
		openOnNewNode(t, func() (*Masquerade, error) { return OpenMasquerade("") }).table,
		openOnNewNode(t, OpenSourceMACs).table,
	} {
		defer table.Close()
		test(table)
	}
}

// Otherwise each ADD would write the rules again.
func TestTablesFindTheirRules(t *testing.T) {
	onNewNode(t, func(table *table) {
		require.NoError(t, table.ensureRules())
		inForce, err := table.InForce()
		require.NoError(t, err)
		require.True(t, inForce, table.Conn.Name)
	})
}

func TestTry(t *testing.T) {
	onNewNode(t, func(table *table) {
		require.NoError(t, table.Try())
		later := nlmsg.Nest(unix.NFTA_LIST_ELEM, nlmsg.Text(unix.NFTA_EXPR_NAME, "of a later kernel"))
		table.Chain("unknown", nft.Hook{}).Rule("", later)
		require.ErrorIs(t, table.Try(), errors.ErrUnsupported)
		delete(table.Chains, "unknown")
		table.addSet("unknown", true, slices.Repeat([]nft.Field{nft.Dest6}, 5)...) // longer than the kernel's keys
		require.ErrorIs(t, table.Try(), errors.ErrUnsupported)
		objects, err := table.Conn.Beside(unix.NFPROTO_UNSPEC, "").List(unix.NFT_MSG_GETTABLE)
		require.NoError(t, err)
		require.Empty(t, objects)
	})
}

// Containers pass CHECK before an ADD or an agent has added the counters to the rules of an earlier release.
func TestRulesWithoutCountersAreAcceptedAndReplaced(t *testing.T) {
	onNewNode(t, func(table *table) {
		old := map[string]nft.Chain{}
		for name, chain := range table.withRules().Chains {
			chain.Rules = slices.Clone(chain.Rules)
			for i, r := range chain.Rules {
				chain.Rules[i] = r.Uncounted()
			}
			old[name] = chain
		}
		require.NoError(t, ruleset.Change(table.Conn, func(b *nft.Batch) error {
			b.Declare(nft.Table{Sets: table.Sets, Chains: old})
			return nil
		}))
		drops := table.Conn.Name != MasqueradeTable
		for _, current := range []bool{!drops, true} {
			require.NoError(t, table.checkRules())
			inForce, err := table.InForce()
			require.NoError(t, err)
			require.Equal(t, current, inForce, table.Conn.Name)
			require.NoError(t, table.ensureRules())
		}
	})
}

// A container of the first release passes CHECK before an ADD or an agent has replaced the rules, and keeps its ports.
func TestReleasedRulesAreAcceptedAndReplaced(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	p := openOnNewNode(t, OpenPortMap)
	defer p.Close()
	owner, all := Owner{"net", "old", "eth0"}, []Range{RangeOf(netip.MustParsePrefix("0.0.0.0/0"))}
	target := Target{Addr: host(1), Ports: []PortMapping{{unix.IPPROTO_TCP, 8080, 80, all, all}}}
	require.NoError(t, p.Add(owner, target))
	require.NoError(t, ruleset.Change(p.Conn, func(b *nft.Batch) error {
		b.Declare(nft.Table{Chains: p.releasedChains()})
		return nil
	}))
	for _, current := range []bool{false, true} {
		require.NoError(t, p.Check(owner, target))
		inForce, err := p.withRules().InForce()
		require.NoError(t, err)
		require.Equal(t, current, inForce)
		require.NoError(t, p.ensureRules())
	}
}

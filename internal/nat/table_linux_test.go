package nat

import (
	"errors"
	"testing"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/netns"
	"github.com/cnikit/cnikit/internal/nft"
	"github.com/cnikit/cnikit/internal/testenv"
)

func onNewNode(t *testing.T, test func(*table)) {
	testenv.NetAdmin(t)
	for name, open := range map[string]func() (*table, error){
		"ports":      func() (*table, error) { p, err := OpenPortMap(); return p.table, err },
		"masquerade": func() (*table, error) { m, err := OpenMasquerade(""); return m.table, err },
		"macs":       func() (*table, error) { m, err := OpenSourceMACs(); return m.table, err },
	} {
		ns, err := netns.New()
		require.NoError(t, err)
		defer ns.Close()
		require.NoError(t, ns.Do(func() error {
			table, err := open()
			require.NoError(t, err, name)
			defer table.Close()
			test(table)
			return nil
		}))
	}
}

// Otherwise each ADD would write the rules again.
func TestTablesFindTheirRules(t *testing.T) {
	onNewNode(t, func(table *table) {
		require.NoError(t, table.ensure())
		inForce, err := table.inForce()
		require.NoError(t, err)
		require.True(t, inForce, table.Name)
	})
}

func TestTry(t *testing.T) {
	onNewNode(t, func(table *table) {
		require.NoError(t, table.Try())
		table.hook("unknown", "", nil, nil).rule("like an expression of a later kernel", nil, nil, &expr.Meta{Key: 250, Register: 1})
		require.ErrorIs(t, table.Try(), errors.ErrUnsupported)
		table.chains = table.chains[:len(table.chains)-1]
		table.set("unknown", true, nftables.TypeIPAddr).KeyType.Bytes = 200
		require.ErrorIs(t, table.Try(), errors.ErrUnsupported)
		objects, err := nft.Objects(nil)
		require.NoError(t, err)
		require.Empty(t, objects)
	})
}

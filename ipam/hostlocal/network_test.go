package hostlocal

import (
	"errors"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/ipamtest"
)

// withoutAttributes is a file system that refuses extended attributes with an error.
type withoutAttributes struct {
	host
	err error
}

func (s withoutAttributes) Attribute(_, _ string) (string, error) { return "", s.err }
func (s withoutAttributes) SetAttribute(_, _, _ string) error     { return s.err }

func TestStoreConformsWithoutAttributes(t *testing.T) {
	ipamtest.Store(t, func(t *testing.T, rest time.Duration) ipam.Store {
		s := newStore(t, Options{Rest: rest, NoSync: true})
		s.sys = withoutAttributes{err: errors.ErrUnsupported}
		return s
	})
}

func TestGCWithoutAttributesWorksOnlyForASingleNetwork(t *testing.T) {
	for _, refusal := range []error{errors.ErrUnsupported, fs.ErrPermission} {
		t.Run(refusal.Error(), func(t *testing.T) {
			ctx, dataDir := t.Context(), fastDir(t)
			pool := func() *ipam.Pool { // each call is a new process
				s, err := New(dataDir, "pool", Options{})
				require.NoError(t, err)
				s.sys = withoutAttributes{err: refusal}
				p, err := ipam.NewPool(s, ipam.PoolOptions{}, ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}})
				require.NoError(t, err)
				return p
			}
			add := func(network, id string) {
				_, err := pool().Allocate(ctx, owner(id), ipam.Options{Network: network})
				require.NoError(t, err)
			}
			holds := func(network, id string) bool {
				leases, err := pool().Leases(ctx, network, owner(id))
				require.NoError(t, err)
				return len(leases) > 0
			}

			add("", "old")
			add("blue", "lost")
			assert.True(t, holds("red", "old"), "a lease of an earlier release may be any network's")
			require.ErrorIs(t, pool().Retain(ctx, "red", nil), errors.ErrUnsupported)
			assert.True(t, holds("blue", "lost"))
			require.NoError(t, pool().Retain(ctx, "blue", nil))
			assert.False(t, holds("blue", "lost"))

			add("blue", "lost")
			add("red", "db")
			require.ErrorIs(t, pool().Retain(ctx, "blue", nil), errors.ErrUnsupported)
			assert.True(t, holds("red", "db"))
			require.NoError(t, pool().Release(ctx, "red", owner("db")))
			assert.False(t, holds("red", "db"))

			// This is the fix that the error names.
			require.NoError(t, os.Remove(filepath.Join(dataDir, ".cnikit/pool/networks/red")))
			require.NoError(t, pool().Retain(ctx, "blue", nil))
			assert.False(t, holds("blue", "lost"))
		})
	}
}

package nft

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// No kernel has tables for DECnet, so it stands in for a family that was left out of the build.
func TestLacksFamily(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close()

	require.NoError(t, ns.Do(func() error {
		assert.False(t, lacksFamily(unix.NFPROTO_INET))
		assert.True(t, lacksFamily(unix.NFPROTO_DECNET))

		header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
		var held, none [2]unix.CapUserData
		if err := unix.Capget(&header, &held[0]); err != nil {
			return err
		}
		none[0].Permitted, none[1].Permitted = held[0].Permitted, held[1].Permitted
		assert.NoError(t, unix.Capset(&header, &none[0]))
		assert.False(t, lacksFamily(unix.NFPROTO_DECNET), "a missing capability is no refusal")
		return unix.Capset(&header, &held[0])
	}))
}

func TestBridgeRulesNeedTheirModule(t *testing.T) {
	testenv.InGuest(t)
	_, err := os.Stat("/sys/module/nft_meta_bridge")
	assert.Equal(t, err != nil, LacksBridgeRules())
}

// Both guests have the bridge family, and load no module on demand.
func TestBridgeRulesInGuests(t *testing.T) {
	for _, last := range []string{"nf_tables", "nft_meta_bridge"} {
		modules := []string{"crc32c_generic", "bridge", last}
		guest.Test(t, "^TestBridgeRulesNeedTheirModule$", guest.Options{Kernel: guest.Oldest, Modules: modules})
	}
}

package attach_test

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestProbe(t *testing.T) {
	testenv.BPF(t)
	s, err := attach.Probe()
	require.NoError(t, err)
	t.Log(s)
	require.NoError(t, errors.Join(s.XDP, s.Cgroup, s.TailCalls))
	assert.Contains(t, s.String(), "\nXDP: supported\n")
	assert.Equal(t, testenv.Probe(testenv.Netkit) == nil, s.Netkit == nil, "netkit devices can be created")
	assert.Equal(t, s.Freplace == nil, s.Features.Freplace)
	for _, missing := range []error{s.TCX, s.Netkit, s.Freplace} {
		if missing != nil {
			assert.ErrorIs(t, missing, errors.ErrUnsupported)
			assert.Contains(t, s.String(), missing.Error())
			assert.NotContains(t, missing.Error(), "MEMLOCK")
		}
	}
}

// The features of Debian's kernels follow from their versions.
func TestGuestProbe(t *testing.T) {
	testenv.InGuest(t)
	s, err := attach.Probe()
	require.NoError(t, err)
	require.NoError(t, errors.Join(s.XDP, s.Cgroup, s.TailCalls, s.Freplace))
	old := testenv.Before(6, 6)
	assert.Equal(t, datapath.Features{Freplace: true, SmallFrames: !old}, s.Features)
	if old {
		assert.ErrorContains(t, s.TCX, "needs Linux 6.6")
		assert.ErrorContains(t, s.Netkit, "needs Linux 6.7")
	} else {
		assert.NoError(t, errors.Join(s.TCX, s.Netkit))
	}
}

func TestProbeWithoutRights(t *testing.T) {
	if !testenv.OwnUser(t) {
		return
	}
	_, err := attach.Probe()
	assert.ErrorIs(t, err, unix.EPERM)
	assert.ErrorContains(t, err, "CAP_BPF")
}

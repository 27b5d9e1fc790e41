package nlmsg

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestSendNamesTheLimitOfItsBuffer(t *testing.T) {
	s := NewSocket()
	defer s.Close()
	require.NoError(t, s.Open(unix.NETLINK_GENERIC))
	require.NoError(t, unix.SetsockoptInt(s.FD, unix.SOL_SOCKET, unix.SO_SNDBUF, 0)) // the kernel's minimum

	err := s.Send(make([]byte, 65536)) // too small for Send to enlarge the buffer

	require.ErrorIs(t, err, unix.EMSGSIZE)
	require.ErrorContains(t, err, "raise the host's net.core.wmem_max to 65536")
}

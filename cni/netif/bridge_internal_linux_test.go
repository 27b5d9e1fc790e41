package netif

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A real full bridge would block the links of all other tests while the kernel removes its ports.
func TestAFullBridgeIsExplained(t *testing.T) {
	err := explainFullBridge(fmt.Errorf("set master: %w", unix.EXFULL))
	require.ErrorIs(t, err, unix.EXFULL)
	require.Regexp(t, "1023 ports.* ptp", err.Error())

	require.Equal(t, unix.EPERM, explainFullBridge(unix.EPERM))
}

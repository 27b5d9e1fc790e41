package chain

import (
	"os/exec"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestANamespaceThatWeCannotEnterHasNotEnded(t *testing.T) {
	if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
		return
	}
	container := exec.Command("sleep", "600")
	container.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
	require.NoError(t, container.Start())
	defer func() {
		_ = container.Process.Kill()
		_ = container.Wait()
	}()

	cached := hostRefs{netns: t.TempDir() + "/removed", ifName: "eth0"}
	require.True(t, cached.namespaceEnded("/proc/self/ns/net"))

	testenv.DropSysAdmin(t)
	require.False(t, cached.namespaceEnded("/proc/self/ns/net"))
}

package cli

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSecondSignalKills(t *testing.T) {
	const asChild = "CNIKIT_TEST_SIGNALS"
	if os.Getenv(asChild) != "" {
		ctx := UntilSignal(t.Context())
		fmt.Println("running")
		<-ctx.Done()
		fmt.Println("cleaning up")
		time.Sleep(time.Minute)
		return
	}

	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), asChild+"=1")
	stdout, err := child.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, child.Start())

	lines := bufio.NewScanner(stdout)
	for _, want := range []string{"running", "cleaning up"} {
		require.True(t, lines.Scan())
		require.Equal(t, want, lines.Text())
		require.NoError(t, child.Process.Signal(syscall.SIGTERM))
	}

	// A signal within signalEcho of the first does not count, so keep sending it.
	go func() {
		for child.Process.Signal(syscall.SIGTERM) == nil {
			time.Sleep(signalEcho / 2)
		}
	}()
	require.Error(t, child.Wait())
	require.Equal(t, syscall.SIGTERM, child.ProcessState.Sys().(syscall.WaitStatus).Signal())
}

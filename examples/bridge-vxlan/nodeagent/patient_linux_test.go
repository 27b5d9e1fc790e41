package nodeagent

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// patientCommand is the first argument with which the test program runs an agent that holds deletes
// back, and waits for another agent, for longer than any test takes.
const patientCommand = "run-patiently"

func TestMain(m *testing.M) {
	if len(os.Args) < 2 || os.Args[1] != patientCommand {
		os.Exit(m.Run())
	}
	if err := runPatiently(os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(exitFailed)
	}
	os.Exit(exitOK)
}

func runPatiently(args []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	c, env := runCommand(), environment{getenv: os.Getenv, executable: os.Executable, stdout: os.Stdout, stderr: os.Stderr}
	o, err := c.parse(args, env)
	if err != nil {
		return err
	}
	o.holdFor, o.lockFor = time.Hour, time.Hour
	return c.run(ctx, o, env)
}

// startPatient is like start, with the agent of patientCommand.
func (h *host) startPatient(t *testing.T) {
	self, err := os.Executable()
	require.NoError(t, err)
	h.launch(t, h.logged(t, self, append([]string{patientCommand, "-topology", h.path("topology.json")}, h.flags...)...))
}

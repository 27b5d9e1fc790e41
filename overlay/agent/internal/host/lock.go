package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni/netif"
)

// AskTimeout limits how long a command waits for the agent, the source, the runtime or the leases.
const AskTimeout = 30 * time.Second

const (
	lockInterval = 50 * time.Millisecond
	nameTimeout  = 5 * time.Second
)

// TryLock takes the network's lock, which is scoped to the host's network namespace. The agent and uninstall hold it
// while they run.
func TryLock(network string) (unlock func(), err error) {
	ns, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer ns.Close()

	unlock, err = ns.TryLock("agent-" + network)
	var locked *netif.LockedError
	if errors.As(err, &locked) {
		return nil, &busyError{network: network, pid: locked.PID, name: askName(network)}
	}
	return unlock, err
}

// busyError reports an agent of the network that runs on this host.
type busyError struct {
	network string
	pid     int    // 0: not visible from this process
	name    string // empty: it does not answer
}

func (e *busyError) Error() string {
	where := "its process is not visible, perhaps because it is in a container"
	if e.pid != 0 {
		where = fmt.Sprintf("pid %d", e.pid)
	} else if e.name != "" {
		where = fmt.Sprintf("%q", e.name) // quoted, because any process can bind the socket
	}
	return fmt.Sprintf("an agent of network %q runs on this host (%s): stop it first", e.network, where)
}

// Lock waits until no other agent of the network runs on this host, because two agents would undo
// each other's changes. During an update, the new agent may start before the old agent has ended.
func Lock(ctx context.Context, network string, longest time.Duration, log *slog.Logger) (unlock func(), err error) {
	timeout := time.After(longest)
	for logged := false; ; logged = true {
		unlock, err := TryLock(network)
		if err == nil {
			return serveName(network, unlock), nil
		}
		var busy *busyError
		if !errors.As(err, &busy) {
			return nil, err
		}

		if !logged {
			log.Info("waiting for the other agent to stop", "pid", busy.pid, "agent", busy.name, "longest", longest)
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-timeout:
			return nil, busy
		case <-time.After(lockInterval):
		}
	}
}

// nameSocket returns the abstract socket on which the agent with the lock gives its name, because
// its pid is not visible from another container. Like the lock, it belongs to the network namespace.
func nameSocket(network string) string { return "@cnikit/name-of-agent-" + network }

// serveName answers until the returned function is called, which also unlocks.
func serveName(network string, unlock func()) func() {
	l, err := net.Listen("unix", nameSocket(network))
	if err != nil {
		return unlock // the name is only for messages
	}

	name := "since " + time.Now().UTC().Format(time.RFC3339)
	if pod := os.Getenv("POD_NAME"); pod != "" {
		name = "pod " + pod + ", " + name
	}

	var serving sync.WaitGroup
	serving.Go(func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			_, _ = io.WriteString(conn, name)
			_ = conn.Close()
		}
	})

	return func() {
		_ = l.Close()
		serving.Wait()
		unlock()
	}
}

// askName returns the name of the agent with the lock, or "".
func askName(network string) string {
	conn, err := net.Dial("unix", nameSocket(network))
	if err != nil {
		return ""
	}
	defer conn.Close() //nolint:errcheck // nothing was written

	_ = conn.SetDeadline(time.Now().Add(nameTimeout))
	name, _ := io.ReadAll(io.LimitReader(conn, 512))
	return string(name)
}

package nodeagent

import (
	"cmp"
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

// During an update, the new agent may start before the old agent has ended. Then the new agent
// waits.
const (
	lockPatience = 10 * time.Second
	lockInterval = 50 * time.Millisecond
)

// tryLock takes the lock of the network on this host, which is a network namespace. An agent and
// uninstall hold it while they run. If another process has the lock, the error is a [*busyError].
func (o options) tryLock() (unlock func(), err error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	unlock, err = host.TryLock("agent-" + o.network)
	var locked *netif.LockedError
	if errors.As(err, &locked) {
		return nil, &busyError{network: o.network, pid: locked.PID, name: o.askName()}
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
	where := "not seen from here, perhaps in a container"
	if e.pid != 0 {
		where = fmt.Sprintf("pid %d", e.pid)
	} else if e.name != "" {
		where = fmt.Sprintf("%q", e.name) // any process can take the socket
	}
	return fmt.Sprintf("an agent of network %q runs on this host (%s): end it first", e.network, where)
}

// lock waits until no other agent of the network runs on this host, because two agents would undo
// each other's changes.
func (o options) lock(ctx context.Context, log *slog.Logger) (unlock func(), err error) {
	longest := cmp.Or(o.lockFor, lockPatience)
	timeout := time.After(longest)
	for said := false; ; said = true {
		unlock, err := o.tryLock()
		if err == nil {
			return o.serveName(unlock), nil
		}
		var busy *busyError
		if !errors.As(err, &busy) {
			return nil, err
		}
		if !said {
			log.Info("waits until the other agent ends", "pid", busy.pid, "agent", busy.name, "longest", longest)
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
func (o options) nameSocket() string { return "@cnikit/name-of-agent-" + o.network }

// serveName answers until the returned function is called, which also unlocks.
func (o options) serveName(unlock func()) func() {
	l, err := net.Listen("unix", o.nameSocket())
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
func (o options) askName() string {
	conn, err := net.Dial("unix", o.nameSocket())
	if err != nil {
		return ""
	}
	defer conn.Close() //nolint:errcheck // nothing was written
	_ = conn.SetDeadline(time.Now().Add(lockPatience / 2))
	name, _ := io.ReadAll(io.LimitReader(conn, 512))
	return string(name)
}

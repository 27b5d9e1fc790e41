package overlaytest

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

// An agent has failed to start if it reports a fault, and has made no progress for both of these limits.
const (
	// stallTime outlasts the first retries of a part of the agent, and the time until its warning ends.
	stallTime = 5 * time.Second
	// stallPolls extends that on a slow or busy machine, because each poll executes the agent's program.
	stallPolls = 40
)

// The agent adds these to the levels of package reconcile.
const (
	levelNotReady reconcile.Level = "not-ready"
	levelSource   reconcile.Level = "source"
	levelTarget   reconcile.Level = "target"
)

// A report is the output of "status -json".
type report struct {
	Ready    bool
	Starting bool // the report is mostly that of the previous agent
	Blockers []string
	Findings reconcile.Findings
	Targets  map[string]struct{ Converged bool } // nil before the agent's first report
}

// hasFault reports whether the agent has found a fault. A blocker alone is none, because it is normal during a start.
func (r report) hasFault() bool {
	return slices.ContainsFunc(r.Findings, func(f reconcile.Finding) bool {
		switch {
		case f.Level == levelSource, f.Code == codes.NodeProblem:
			return true
		case r.Starting, r.Targets == nil:
			return false
		}
		return slices.Contains([]reconcile.Level{levelNotReady, reconcile.Warning, levelTarget}, f.Level)
	})
}

// state identifies how far the agent has come. It omits the messages, which may differ with each retry.
func (r report) state() string {
	var found []string
	for _, f := range r.Findings {
		found = append(found, fmt.Sprint(f.Level, " ", f.Code, " ", f.Subject))
	}
	return fmt.Sprint(r.Ready, r.Starting, found, r.Targets)
}

// failure returns an error with a headline and the findings.
func (r report) failure(headline string) error {
	errs := []error{errors.New(headline)}
	for _, f := range r.Findings {
		errs = append(errs, fmt.Errorf("%v: %w [%s]", f.Level, f, f.Code))
	}
	return errors.Join(errs...)
}

// ready returns the agent's report, and nil if the node is ready. It asks the running agent first, because the status
// file may be left over from an earlier one.
func (n *Node) ready() (report, error) {
	var r report
	out, err := n.Run("status", "-json")
	malformed := json.Unmarshal([]byte(out), &r)

	switch {
	case err != nil && !answered(err):
		return report{}, err
	case malformed != nil:
		return report{}, errors.Join(err, fmt.Errorf("read the output of status -json: %w", malformed))
	case !r.Ready:
		return r, r.failure("the node is not ready")
	case len(r.Blockers) > 0:
		return r, r.failure("the node is degraded")
	case r.Starting:
		return r, r.failure("the agent still shows the previous agent's report")
	}

	_, err = n.Run("ready") // plugins read the file, which is written a round later
	return r, err
}

// answered reports whether the status command has failed because of what the agent said. With any other exit code, its
// output is the status file.
func answered(err error) bool {
	const findings = 2
	var exit interface{ ExitCode() int }
	return errors.As(err, &exit) && exit.ExitCode() == findings
}

// A progress follows the start of an agent.
type progress struct {
	seen  map[string]bool // states; one that returns is a retry
	since time.Time       // of the last new state
	polls int             // since then, that have found the agent idle
}

// stalled records a poll, and reports whether the agent has failed to start.
func (p *progress) stalled(r report, busy bool) bool {
	if state := r.state(); !p.seen[state] {
		p.seen[state] = true
		p.since, p.polls = time.Now(), 0
	}
	if !busy {
		p.polls++
	}
	return r.hasFault() && p.polls >= stallPolls && time.Since(p.since) >= stallTime
}

// isBusy reports whether a thread of a process runs, or waits for a CPU or the disk.
func isBusy(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // the pattern is valid
	return slices.ContainsFunc(threads, func(path string) bool {
		status, _ := os.ReadFile(path) // the thread may have ended
		return strings.Contains(string(status), "State:\tR") || strings.Contains(string(status), "State:\tD")
	})
}

// awaitReady returns nil when the node is ready, or the reason why its new agent will not get there. The agent's part
// of the log begins at logStart.
func (n *Node) awaitReady(logStart int) error {
	c := n.cluster
	c.Helper()

	var outcome error
	p := progress{seen: map[string]bool{}}
	timeout := retry(c.limit, func() error {
		if agent := n.agent; agent.Ended() {
			n.agent = nil
			outcome = exitError(n.Name, agent.Wait(), n.log()[logStart:])
			return nil
		}
		for _, other := range c.nodes {
			if other != n {
				other.requireAgent()
			}
		}

		busy := isBusy(n.agent.Process.Pid) // before the poll wakes it
		r, err := n.ready()
		if err != nil && p.stalled(r, busy) {
			outcome = fmt.Errorf("the agent of %s makes no progress: %w", n.Name, err)
			return nil
		}
		return err
	})

	if timeout != nil {
		return fmt.Errorf("the agent of %s is still starting after %v: %w", n.Name, c.limit, timeout)
	}
	return outcome
}

// log returns the output of the node's agents.
func (n *Node) log() string {
	n.cluster.Helper()
	content, err := os.ReadFile(n.machine.LogFile)
	n.cluster.must(err, "read the agent's log")
	return string(content)
}

// exitError describes an agent that has exited. exit is nil for the exit code 0.
func exitError(node string, exit error, log string) error {
	if exit == nil {
		exit = errors.New("exit status 0")
	}
	return fmt.Errorf("the agent of %s exited unexpectedly: %w\n%s", node, exit, lastMessage(log))
}

// lastMessage returns the end of a log, or the beginning of the trace if the agent has panicked.
func lastMessage(log string) string {
	const most = 5 // an error may have several lines, and be followed by a hint

	lines := strings.Split(strings.TrimSpace(log), "\n")
	first := slices.IndexFunc(lines, func(line string) bool {
		return strings.HasPrefix(line, "panic: ") || strings.HasPrefix(line, "fatal error: ")
	})
	if first < 0 {
		first = max(0, len(lines)-most)
	}
	return strings.Join(lines[first:min(first+most, len(lines))], "\n")
}

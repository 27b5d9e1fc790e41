// Package status decides whether the node is ready, and has the formats in which the agent says so: the status file,
// and the answer on its socket.
package status

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"time"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// version changes only if a key changes its meaning. "ready" and "reason" never do.
const version = 1

// Report is the content of the status file. Ready means that pods can be attached; problems and
// failing keys may concern only other nodes. Plugins read "ready" and "reason", see package
// cni/bridge.
type Report struct {
	Version  int               `json:"version"` // of the format; absent: 1
	Node     string            `json:"node"`
	Ready    bool              `json:"ready"`
	Reason   string            `json:"reason,omitempty"`   // why not ready
	PodCIDRs []netip.Prefix    `json:"podCIDRs,omitempty"` // of this node
	MTU      int               `json:"mtu,omitempty"`      // of pods, in bytes
	Device   string            `json:"device,omitempty"`   // of the tunnel
	Stale    bool              `json:"stale,omitempty"`    // the nodes come from the cache
	Source   []string          `json:"source,omitempty"`   // errors of the source of the nodes
	Warnings []string          `json:"warnings,omitempty"` // faults of this host, though pods can be attached
	Blockers []string          `json:"blockers,omitempty"` // why the strict probe fails, although the node is ready
	Notes    []string          `json:"notes,omitempty"`    // states that are not faults
	Problems []overlay.Problem `json:"problems"`           // with nodes
	Targets  map[string]Target `json:"targets"`
	Features map[string]any    `json:"features,omitempty"`
	Omitted  int               `json:"omitted,omitempty"` // number of entries that exceed the limit of a list

	Advisories []string  `json:"advisories,omitempty"` // the warnings that cost no traffic
	Findings   []Finding `json:"findings,omitempty"`   // reason, source, warnings, targets and blockers as values
	Inherited  bool      `json:"-"`                    // from an earlier agent
}

// A Target is the state of a target of the engine.
type Target struct {
	Converged bool              `json:"converged"`
	Failing   map[string]string `json:"failing,omitempty"` // key to error
	Held      []string          `json:"held,omitempty"`    // deletions held back
}

// listed is the maximum length of a list in the report: even in a network of thousands of nodes,
// plugins read the file with every STATUS.
const listed = 100

// Shorten cuts a list to the limit and counts the omitted entries.
func Shorten[T any](list []T, omitted *int) []T {
	*omitted += len(list) - min(len(list), listed)
	return list[:min(len(list), listed)]
}

// maxStatus is the maximum size of a status file, in bytes.
const maxStatus = 16 << 20

// Ready returns nil if the status file reports a ready node, else the reason.
func Ready(path string) error {
	r, err := Read(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("not ready: the agent has not reported yet, %s does not exist", path)
	case err != nil:
		return fmt.Errorf("read status: %w", err)
	case r.Ready:
		return nil
	case r.Reason == "":
		return fmt.Errorf("not ready: the agent gives no reason in %s, see its log", path)
	}
	return fmt.Errorf("not ready: %s", text.OneLine(r.Reason))
}

// Read parses a status file. Of a later format it returns only the readiness.
func Read(path string) (Report, error) {
	f, err := os.Open(path)
	if err != nil {
		return Report{}, err
	}
	defer f.Close() //nolint:errcheck // nothing was written
	data, err := io.ReadAll(io.LimitReader(f, maxStatus))
	if err != nil {
		return Report{}, err
	}
	var stable struct {
		Version int
		Ready   bool
		Reason  string
	}
	if json.Unmarshal(data, &stable) == nil && stable.Version > version {
		return Report{Version: stable.Version, Ready: stable.Ready, Reason: stable.Reason}, nil
	}
	r := Report{Version: 1}
	if err := json.Unmarshal(data, &r); err != nil {
		return Report{}, fmt.Errorf("%s: %w; see whether an agent writes it", path, err)
	}
	r.upgrade()
	return r, nil
}

const longestRound = 5 * time.Minute

// Health fails only if a restart would help, so not for an outage of the source or a failing key.
func Health(s reconcile.Status) error {
	if busy := s.Time.Sub(s.BusySince); !s.BusySince.IsZero() && busy > longestRound {
		return reconcile.Finding{
			Code: CodeRoundStuck, Message: fmt.Sprintf("a round has been running for %v", busy.Round(time.Second)),
			Fix: "save /debug/pprof/goroutine for a bug report, and restart the agent",
		}
	}
	return nil
}

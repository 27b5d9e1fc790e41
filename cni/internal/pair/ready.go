package pair

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/advice"
)

const (
	// readyDir is emptied by a reboot, so that a report from before the reboot does not
	// count.
	readyDir = "/run/"

	// maxReport is a size in bytes above any report of an agent, even for thousands of
	// nodes.
	maxReport = 16 << 20
)

// report has the keys of the agent's file that the plugin reads. The agent may add
// other keys.
type report struct {
	Ready  *bool  `json:"ready"`
	Reason string `json:"reason"`
	TryAdd bool   `json:"tryAdd"` // an ADD may show that the node works after all

	ConfirmSocket string          `json:"confirmSocket"`
	PodCIDRs      json.RawMessage `json:"podCIDRs"`
	PodCIDRsFor   string          `json:"podCIDRsFor"` // a network whose configuration has these Pod CIDRs
	Subnets       json.RawMessage `json:"subnets"`     // all subnets of that configuration
	NoBridgeFor   string          `json:"noBridgeFor"` // a network that uses ptp on this node
}

// ValidateReady refuses values that STATUS cannot use.
func (c Config) ValidateReady() error {
	underRun := path.Clean(c.ReadyFile) == c.ReadyFile && strings.HasPrefix(c.ReadyFile, readyDir)
	if c.ReadyFile != "" && !underRun {
		return &cni.FieldError{
			Key: "readyFile", Value: c.ReadyFile,
			Reason: "must be a clean path to a file under /run, so that a reboot removes the file",
			Fix:    "use one such as /run/cnikit/status.json, or omit it",
		}
	}

	if c.TunnelDevice == "" {
		return nil
	}
	if err := netif.CheckName(c.TunnelDevice); err != nil {
		return &cni.FieldError{Key: "tunnelDevice", Value: c.TunnelDevice, Reason: err.Error(),
			Fix: "use the name of the interface to other nodes, or omit it"}
	}
	if c.TunnelDevice == c.Bridge {
		return &cni.FieldError{
			Key: "tunnelDevice", Value: c.TunnelDevice,
			Reason: "is the bridge, which does not exist until the first container starts",
			Fix:    "use the name of the interface to other nodes, or omit it",
		}
	}
	return nil
}

// CheckReady reads the last report of the node agent, then checks the tunnel device: an
// agent that has stopped cannot report that its tunnel is missing.
// With AddNeedsReady, it also refuses the outdated configurations that ADD refuses.
func (a *Attachment) CheckReady(ctx context.Context) error {
	r, err := a.readyReport()
	if err == nil && r.TryAdd {
		err = r.check(a.ReadyFile)
	}
	if err != nil || !a.AddNeedsReady {
		return err
	}

	if err := a.checkPlugin(r); err != nil {
		return err
	}
	return a.checkSubnets(ctx, r)
}

// readyReport checks the report and the tunnel device. The report is zero without a ready file.
func (a *Attachment) readyReport() (r report, _ error) {
	if a.ReadyFile != "" {
		if err := r.load(a.ReadyFile); err != nil {
			return r, err
		}
	}
	if a.TunnelDevice != "" {
		return r, checkTunnel(a.Node, a.TunnelDevice)
	}
	return r, nil
}

// load reads the node agent's ready file. It returns an error unless an ADD may go ahead.
func (r *report) load(file string) error {
	data, err := readReport(file)
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("the node agent has not reported yet: %s does not exist; check that the agent runs on this node, "+
			"and read its log; "+advice.Uninstalled, file)
	}
	if err != nil {
		return fmt.Errorf("the node agent's report cannot be read: %w; check that the agent writes to that path", err)
	}

	if err := json.Unmarshal(data, r); err != nil {
		return malformedReportError(file, err.Error())
	}

	if r.TryAdd {
		return nil
	}
	return r.check(file)
}

// check returns an error unless the report says that the node is ready.
func (r *report) check(file string) error {
	switch {
	case r.Ready == nil:
		return malformedReportError(file, `it has no "ready"`)
	case *r.Ready:
		return nil
	case r.Reason == "":
		return fmt.Errorf("the node agent is not ready and gives no reason in %s; see its log", file)
	}
	return fmt.Errorf("the node agent is not ready: %s (from %s)", r.Reason, file)
}

func malformedReportError(file, reason string) error {
	return fmt.Errorf(`the node agent's report %s is not a JSON object with "ready" and "reason": %s; `+
		"check that the agent writes to that path, and read its log", file, reason)
}

// readReport does not block on a named pipe, and reads at most maxReport bytes.
func readReport(file string) ([]byte, error) {
	f, err := os.OpenFile(file, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // nothing was written

	info, err := f.Stat()
	switch {
	case err != nil:
		return nil, err
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("%s is not a regular file", file)
	case info.Size() > maxReport:
		return nil, tooLong(file)
	}

	data, err := io.ReadAll(io.LimitReader(f, maxReport+1))
	if len(data) > maxReport {
		return nil, tooLong(file)
	}
	return data, err
}

func tooLong(file string) error {
	return fmt.Errorf("%s has more than %d bytes", file, maxReport)
}

func checkTunnel(node *netif.Namespace, name string) error {
	link, err := node.Link(name)
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return fmt.Errorf("the tunnel device %s does not exist, so containers cannot reach other nodes; "+
			"the node agent creates it, so check that the agent runs on this node, and read its log", name)
	case err != nil:
		return err
	case !link.Up:
		return fmt.Errorf("the tunnel device %s is down, so containers cannot reach other nodes; "+
			"run ip link set %s up, or check that the node agent, which brings it up, runs on this node", name, name)
	}
	return nil
}

package bridge

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/document"
)

// timeout is the kubelet's default timeout for a runtime. A call that waits longer, for
// a lock or for the kernel, should be retried.
const timeout = 2 * time.Minute

// Plugin returns the plugin, of type "cnikit-bridge". Its Delegates may be set before
// use, and its Timeout, which is two minutes a call. It works on the network namespace of
// the calling thread as the node's.
func Plugin() cni.Plugin[Config] {
	return cni.Plugin[Config]{
		Type:   "cnikit-bridge",
		About:  "CNI plugin that attaches containers to a bridge of the node",
		Add:    add,
		Del:    del,
		Check:  check,
		Status: status,
		GC:     gc,

		Timeout: timeout,
	}
}

// status reports whether an ADD could succeed, as far as this can be checked now.
func status(ctx context.Context, r *cni.Request[Config]) error {
	a, err := pair.For(r, r.Config.shared())
	if err != nil {
		return err
	}
	defer a.Close()
	if err := checkReady(a.Node, r.Config); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	if err := checkBridge(a.Node, r.Config); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	if r.Config.hasVLANs() {
		if err := a.Node.CheckVLANFiltering(); err != nil {
			return cni.Errorf(cni.CodeNotAvailable, "%w", r.Config.explainFiltering(err))
		}
	}
	return a.Status(ctx)
}

// checkBridge refuses an interface that cannot serve as the bridge.
func checkBridge(node *netif.Namespace, c Config) error {
	link, err := node.Link(c.bridge())
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return nil
	case err != nil:
		return err
	case link.Kind != "bridge":
		return &cni.FieldError{Key: "bridge", Value: c.bridge(),
			Reason: "the node has an interface of that name which is not a bridge but a " + link.Kind,
			Fix:    "name another bridge, or remove that interface"}
	case c.hasVLANs() && !link.VLANFiltering && !ownBridge(link):
		return c.vlanError(fmt.Sprintf("the bridge %s, which something else created, does not filter VLANs", link.Name),
			fmt.Sprintf("switch that on (ip link set %s type bridge vlan_filtering 1), or name another bridge", link.Name))
	}
	return nil
}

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
}

// validateReady refuses values that STATUS cannot use.
func (c Config) validateReady() error {
	if c.ReadyFile != "" && (path.Clean(c.ReadyFile) != c.ReadyFile || !strings.HasPrefix(c.ReadyFile, readyDir)) {
		return &cni.FieldError{Key: "readyFile", Value: c.ReadyFile, Reason: "is not a plain path of a file under /run, which a reboot empties",
			Fix: "use one such as /run/cnikit/status.json, or leave it out"}
	}
	if c.TunnelDevice == "" {
		return nil
	}
	if err := netif.CheckName(c.TunnelDevice); err != nil {
		return &cni.FieldError{Key: "tunnelDevice", Value: c.TunnelDevice, Reason: err.Error(),
			Fix: "use the name of the interface to other nodes, or leave it out"}
	}
	if c.TunnelDevice == c.bridge() {
		return &cni.FieldError{Key: "tunnelDevice", Value: c.TunnelDevice, Reason: "is the bridge, which is not there before the first container",
			Fix: "use the name of the interface to other nodes, or leave it out"}
	}
	return nil
}

// checkReady reads the last report of the node agent, then checks the tunnel device: an
// agent that has ended cannot report that its tunnel is missing.
func checkReady(node *netif.Namespace, c Config) error {
	if c.ReadyFile != "" {
		if err := checkReport(c.ReadyFile); err != nil {
			return err
		}
	}
	if c.TunnelDevice != "" {
		return checkTunnel(node, c.TunnelDevice)
	}
	return nil
}

func checkReport(file string) error {
	data, err := readReport(file)
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("the node agent has not reported yet: %s does not exist; see whether the agent runs on this node, and its log", file)
	}
	if err != nil {
		return fmt.Errorf("the node agent's report cannot be read: %w; see whether the agent writes to that path", err)
	}
	var r report
	if err := document.Unmarshal(data, &r); err != nil {
		return notReport(file, err.Error())
	}
	switch {
	case r.Ready == nil:
		return notReport(file, `it has no "ready"`)
	case *r.Ready:
		return nil
	case r.Reason == "":
		return fmt.Errorf("the node agent is not ready and gives no reason in %s; see its log", file)
	}
	return fmt.Errorf("the node agent is not ready: %s (from %s)", r.Reason, file)
}

func notReport(file, reason string) error {
	return fmt.Errorf(`the node agent's report %s is not a JSON object with "ready" and "reason": %s; see whether the agent writes to that path, and its log`, file, reason)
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
		return fmt.Errorf("the tunnel device %s does not exist, so that containers reach no other node; "+
			"the node agent makes it: see whether the agent runs on this node, and its log", name)
	case err != nil:
		return err
	case !link.Up:
		return fmt.Errorf("the tunnel device %s is down, so that containers reach no other node; "+
			"switch it on (ip link set %s up), or see whether the node agent, which does so, runs on this node", name, name)
	}
	return nil
}

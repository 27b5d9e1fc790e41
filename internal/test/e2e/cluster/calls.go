package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"
)

// referencePlugins returns the plugins that are on a node from the start.
func referencePlugins() []string { return []string{"bridge", "host-local", "loopback", "portmap"} }

// tracedPlugins returns the names whose calls are recorded. A plugin need not exist when the
// node starts.
func tracedPlugins() []string {
	return append(referencePlugins(), "cnikit-bridge", "cnikit-ptp", "cnikit-ipam", "cnikit-portmap",
		"cnikit-portmap-bridge", "cnikit-portmap-ptp", "cnikit-bandwidth", "cnikit-notices",
		"bandwidth", "firewall", "tuning")
}

// Call is a call of a CNI plugin by the runtime or by a delegating plugin. Its JSON form is
// a line of the file to which the command trace appends.
type Call struct {
	Plugin   string            `json:"plugin"` // the name of the executable
	Env      map[string]string `json:"env"`    // the environment
	Config   []byte            `json:"stdin"`
	Stdout   []byte            `json:"stdout"`
	Stderr   []byte            `json:"stderr"`
	Start    time.Time         `json:"start"`
	End      time.Time         `json:"end"`
	ExitCode int               `json:"exitCode"` // 128 plus its number after a signal

	// These fields are copied from the environment.
	Command     string `json:"-"` // CNI_COMMAND
	ContainerID string `json:"-"` // CNI_CONTAINERID
	NetNS       string `json:"-"` // CNI_NETNS
	IfName      string `json:"-"` // CNI_IFNAME
	Args        string `json:"-"` // CNI_ARGS
}

// Calls returns the finished calls on this node since the cluster started, in the order of
// their end. It omits calls that were killed with the node.
func (n *Node) Calls(context.Context) ([]Call, error) {
	f, err := os.Open(n.callsFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read calls of %s: %w", n.options.Name, err)
	}
	defer func() { _ = f.Close() }()
	var calls []Call
	decoder := json.NewDecoder(f)
	for {
		var c Call
		err := decoder.Decode(&c)
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) { // an incomplete line
			return calls, nil
		}
		if err != nil {
			return nil, fmt.Errorf("read calls of %s: %w", n.options.Name, err)
		}
		c.Command, c.ContainerID = c.Env["CNI_COMMAND"], c.Env["CNI_CONTAINERID"]
		c.NetNS, c.IfName, c.Args = c.Env["CNI_NETNS"], c.Env["CNI_IFNAME"], c.Env["CNI_ARGS"]
		calls = append(calls, c)
	}
}

// trace installs the wrapper in front of each plugin. The wrapper derives all paths from its
// own: it runs /opt/cni/bin/NAME and appends to ../calls.
func (n *Node) trace() error {
	wrapper := filepath.Join(n.traceDir(), ".trace")
	if err := copyProgram(n.cluster.Binaries.Path("trace"), wrapper); err != nil {
		return fmt.Errorf("trace plugins of %s: %w", n.options.Name, err)
	}
	for _, name := range append(tracedPlugins(), n.cluster.Plugins...) {
		err := os.Link(wrapper, filepath.Join(n.traceDir(), name))
		if err != nil && !errors.Is(err, fs.ErrExist) {
			return fmt.Errorf("trace plugins of %s: %w", n.options.Name, err)
		}
	}
	return nil
}

func (n *Node) traceDir() string  { return filepath.Join(n.dir, "trace") }
func (n *Node) callsFile() string { return filepath.Join(n.dir, "calls") }

// copyProgram copies a file instead of linking it: replacing or removing the copy does not
// affect the original.
func copyProgram(from, to string) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, data, 0o755)
}

package cnitest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// Namespace is a handle on a network namespace. It is safe for concurrent use.
type Namespace struct {
	name string
	ns   *netns.NS
	file string // the bind mount, "" for an anonymous namespace
}

// NewNamespace creates an anonymous network namespace with its loopback up. The
// namespace exists until the handle is closed and the last process in it has ended. It
// works without root inside a user namespace. Forwarding, rp_filter and promote_secondaries are off, whatever
// the machine's settings are; the same holds for [CreateNamespace].
func NewNamespace() (*Namespace, error) {
	ns, err := netns.New()
	if err != nil {
		return nil, err
	}
	return setUpNamespace(&Namespace{name: fmt.Sprintf("netns-%d", ns.Inode()), ns: ns})
}

// CreateNamespace creates a network namespace with its loopback up and mounts it at
// dir/name, as ip-netns(8) does in /run/netns. The error for an existing name matches
// [fs.ErrExist]. It needs root.
func CreateNamespace(dir, name string) (*Namespace, error) {
	path := filepath.Join(dir, name)
	ns, err := netns.Create(path)
	if err != nil {
		return nil, err
	}
	return setUpNamespace(&Namespace{name: name, ns: ns, file: path})
}

// OpenNamespace opens an existing namespace.
func OpenNamespace(path string) (*Namespace, error) {
	ns, err := netns.Open(path)
	if err != nil {
		return nil, err
	}
	return &Namespace{name: filepath.Base(path), ns: ns, file: path}, nil
}

// setUpNamespace brings the loopback up, and removes the namespace if that fails.
func setUpNamespace(n *Namespace) (*Namespace, error) {
	err := n.withConn(func(c *nl.Conn) error {
		resetInheritedSysctls(c)
		return c.SetUp(veth("lo", ""))
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start network namespace %s: %w", n.name, err), n.Remove())
	}
	return n, nil
}

// resetInheritedSysctls restores the kernel's defaults for the IPv4 settings that systemd, distributions and Docker
// change. A new namespace copies them from the machine, so a test could pass on one machine and fail on the next.
func resetInheritedSysctls(c *nl.Conn) {
	for _, setting := range []string{"forwarding", "rp_filter", "promote_secondaries"} {
		for _, link := range []string{"all", "default"} {
			_, _ = c.SetSysctl("net/ipv4/conf/"+link+"/"+setting, "0") // /proc/sys may be read-only in a container
		}
	}
}

// FindNamespaces returns the paths of the namespaces mounted in dir whose name starts
// with prefix, sorted, including mount points that lost their namespace. If dir does not
// exist, the list is empty.
func FindNamespaces(dir, prefix string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("find network namespaces: %w", err)
	}

	var paths []string
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), prefix) {
			paths = append(paths, filepath.Join(dir, entry.Name()))
		}
	}
	return paths, nil
}

// RemoveNamespace unmounts the namespace at path and removes the mount point. Processes
// inside continue to run, and keep the namespace; see [Namespace.Processes]. A missing
// path is not an error.
func RemoveNamespace(path string) error { return netns.Remove(path) }

// Name returns the last element of the path, or a generated name for an anonymous
// namespace.
func (n *Namespace) Name() string { return n.name }

// Path returns a path through which any process on this machine, run by the same user,
// can open the namespace while it exists. It can serve as CNI_NETNS.
func (n *Namespace) Path() string { return n.ns.Path() }

// Do runs fn on a thread inside the namespace. Sockets that fn opens and processes that
// it starts stay there; goroutines that it starts do not run there.
func (n *Namespace) Do(fn func() error) error { return n.ns.Do(fn) }

// Close closes the handle. A mounted namespace stays.
func (n *Namespace) Close() error { return n.ns.Close() }

// Remove closes the handle and removes the mount, if it exists. Further calls do
// nothing.
func (n *Namespace) Remove() error {
	err := n.Close()
	if errors.Is(err, os.ErrClosed) {
		err = nil
	}

	if n.file != "" {
		err = errors.Join(err, netns.Remove(n.file))
	}
	return err
}

func (n *Namespace) withConn(fn func(*nl.Conn) error) error {
	c, err := nl.OpenIn(n.ns)
	if err != nil {
		return err
	}
	defer c.Close()
	return fn(c)
}

// Cmd is an [exec.Cmd] whose process runs inside a namespace. Start it with the methods
// of Cmd.
type Cmd struct {
	*exec.Cmd
	inside *Namespace
}

// Command prepares a process inside the namespace; see [exec.CommandContext]. Only its
// network differs from the caller's: files, processes and mounts are the same.
func (n *Namespace) Command(ctx context.Context, name string, args ...string) *Cmd {
	return &Cmd{Cmd: exec.CommandContext(ctx, name, args...), inside: n}
}

// Start starts the process; [exec.Cmd.Wait] must be called.
func (c *Cmd) Start() error { return c.inside.Do(c.Cmd.Start) }

// Run starts the process and waits for it.
func (c *Cmd) Run() error {
	if err := c.Start(); err != nil {
		return err
	}
	return c.Wait()
}

// CombinedOutput runs the process and returns its combined standard output and standard
// error.
func (c *Cmd) CombinedOutput() ([]byte, error) {
	var out bytes.Buffer
	c.Stdout, c.Stderr = &out, &out
	err := c.Run()
	return out.Bytes(), err
}

// Output runs the process and returns its standard output.
func (c *Cmd) Output() ([]byte, error) {
	var out bytes.Buffer
	c.Stdout = &out
	err := c.Run()
	return out.Bytes(), err
}

// Executor returns an executor that runs each plugin with x inside the namespace, which
// represents the node. Without Executor or [Namespace.Do], a plugin changes the network
// of the machine that runs the test.
func (n *Namespace) Executor(x cni.Executor) cni.Executor { return executor{n, x} }

type executor struct {
	node *Namespace
	next cni.Executor
}

// Execute implements [cni.Executor].
func (e executor) Execute(ctx context.Context, plugin string, inv cni.Invocation) (out []byte, err error) {
	err = e.node.Do(func() (err error) {
		out, err = e.next.Execute(ctx, plugin, inv)
		return err
	})
	return out, err
}

// Counters reads the protocol counters of the namespace, by the names of nstat(8):
// "IpFragCreates" and "Ip6FragCreates" count the fragments made, "IpInReceives" the
// packets received, and so on.
func (n *Namespace) Counters() (map[string]uint64, error) {
	var snmp, snmp6 []byte
	err := n.Do(func() (err error) {
		if snmp, err = os.ReadFile("/proc/thread-self/net/snmp"); err != nil {
			return err
		}
		snmp6, err = os.ReadFile("/proc/thread-self/net/snmp6")
		if errors.Is(err, fs.ErrNotExist) {
			return nil // the kernel does not support IPv6
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read counters of %s: %w", n.name, err)
	}

	counters := map[string]uint64{}
	parseSNMP(string(snmp), counters)
	parseSNMP6(string(snmp6), counters)
	return counters, nil
}

// parseSNMP reads pairs of lines, "Ip: Name Name …" and "Ip: 1 2 …". It omits TcpMaxConn, which is
// -1.
func parseSNMP(text string, into map[string]uint64) {
	lines := strings.Split(text, "\n")
	for i := 0; i+1 < len(lines); i += 2 {
		names, values := strings.Fields(lines[i]), strings.Fields(lines[i+1])
		for k := 1; k < min(len(names), len(values)); k++ {
			if value, err := strconv.ParseUint(values[k], 10, 64); err == nil {
				into[strings.TrimSuffix(names[0], ":")+names[k]] = value
			}
		}
	}
}

func parseSNMP6(text string, into map[string]uint64) {
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) != 2 {
			continue
		}
		if value, err := strconv.ParseUint(fields[1], 10, 64); err == nil {
			into[fields[0]] = value
		}
	}
}

// Supports returns nil if this process can create network namespaces and, in them, links
// of the kinds: "bridge", "veth" or "vxlan". The kind "nft_fib" is the module that host
// ports need. Otherwise the error names the missing requirement. It tests this in a
// temporary namespace.
func Supports(kinds ...string) error {
	n, err := NewNamespace()
	if err != nil {
		return fmt.Errorf("network namespaces: %w", err)
	}
	_ = n.Close()

	for _, kind := range kinds {
		if err := probe(kind); err != nil {
			return fmt.Errorf("the kernel's %s: %w", kind, err)
		}
	}
	return nil
}

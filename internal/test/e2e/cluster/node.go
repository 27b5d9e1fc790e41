package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster/home"
)

// ErrOff means that a node is powered off.
var ErrOff = errors.New("the node is off")

// Node is a node of a cluster. Its methods may be called from several goroutines, but not
// during a call that changes the node (Kill, Boot, Reboot, Stop…, Start…).
type Node struct {
	options     NodeOptions
	machineName string // of namespaces and cgroups
	dir         string // of all files of the node
	disk        disk
	addr        netip.Addr
	cluster     Options
	kubeconfig  string
	underlay    *underlay
	groups      home.Hierarchies

	machine *machine // nil: off
	group   *os.File
	runtime *component
	kubelet *component
	proxy   *component
}

// setUp creates the disk, which exists as long as the cluster, with the plugins that a
// distribution would install.
func (n *Node) setUp() (err error) {
	if n.disk, err = newDisk(filepath.Join(n.dir, "disk")); err != nil {
		return err
	}
	for _, dir := range []string{
		n.logs(), n.traceDir(), n.disk.path(pluginDir), n.disk.path("/etc/cni/net.d"),
		n.disk.path("/etc/kubernetes/manifests"),
	} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return fmt.Errorf("set up %s: %w", n.options.Name, err)
		}
	}
	for _, name := range referencePlugins() {
		if name == "loopback" && n.options.Minimal {
			continue
		}
		if err := copyProgram(n.cluster.Binaries.Path("cni/"+name), filepath.Join(n.disk.path(pluginDir), name)); err != nil {
			return fmt.Errorf("set up %s: %w", n.options.Name, err)
		}
	}
	return n.trace()
}

// boot starts the machine and joins it to the underlay, without its services.
func (n *Node) boot(ctx context.Context) (err error) {
	if n.group, err = n.groups.Create(n.machineName); err != nil {
		return err
	}
	m, err := newMachine(ctx, n.machineName, n.group)
	if err != nil {
		return err
	}
	n.machine = m
	if n.options.KindSysctls {
		out, err := m.ns.Command(ctx, "sysctl", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.conf.default.rp_filter=1",
			"net.bridge.bridge-nf-call-iptables=0", "net.bridge.bridge-nf-call-ip6tables=0").CombinedOutput()
		if err != nil {
			return fmt.Errorf("set kind's sysctls: %w: %s", err, out)
		}
	}
	return m.enter(unix.CLONE_NEWNS, func() error {
		if err := n.disk.mount(); err != nil || !n.options.Minimal {
			return err
		}
		return unix.Mount("", "/run", "", unix.MS_PRIVATE, "")
	})
}

// join also adds a route to the addresses of Services: kube-proxy translates them after
// the choice of a route, so a route must exist. The control plane does not forward.
func (n *Node) join(ctx context.Context) error {
	if err := n.underlay.join(ctx, n.machine.ns, n.addr); err != nil {
		return err
	}
	for _, router := range n.underlay.addresses(netip.MustParseAddr(apiHost)) {
		if err := ip(ctx, n.machine.ns, "route", "add", "default", "via", router.String()); err != nil {
			return err
		}
	}
	return nil
}

// Name returns the name of the node, which is also the name of the Node object.
func (n *Node) Name() string { return n.options.Name }

// Containerd returns the line of containerd: Containerd24 or Containerd16.
func (n *Node) Containerd() string { return n.options.Containerd }

// Addr returns the node's address on the underlay, the InternalIP of the Node.
func (n *Node) Addr() netip.Addr { return n.addr }

// Namespace returns the node's network namespace; nil while the node is off. It belongs to
// the node: do not close it. A node gets a new one at each boot.
func (n *Node) Namespace() *cnitest.Namespace {
	if n.machine == nil {
		return nil
	}
	return n.machine.ns
}

// Command prepares a process on the node, with its network, files and processes. name is
// searched on the node. Killing the started process kills the process on the node; other
// signals do not reach it. If the node is off, starting the process fails with [ErrOff].
func (n *Node) Command(ctx context.Context, name string, args ...string) *exec.Cmd {
	if n.machine == nil {
		cmd := exec.CommandContext(ctx, name, args...)
		cmd.Err = fmt.Errorf("run %s on %s: %w", name, n.options.Name, ErrOff)
		return cmd
	}
	return n.machine.command(ctx, name, args...)
}

// Path returns the path in this process of the file p on the node. While the node is off
// the path leads to its disk, which has /opt, /var/lib, /var/log and the node's changes to
// /etc. The path is valid until the node boots or is killed.
func (n *Node) Path(p string) string {
	if n.machine == nil {
		return n.disk.path(p)
	}
	return filepath.Join("/proc", strconv.Itoa(n.machine.pid()), "root", p)
}

// Kill is a power-off: it sends SIGKILL to every process of the node and waits until the
// processes, the network namespaces and the mounts are gone, including /run. The disk is
// kept. If the node is off, Kill does nothing.
func (n *Node) Kill(ctx context.Context) error {
	if n.machine == nil {
		return nil
	}
	if err := n.machine.kill(ctx); err != nil {
		return err
	}
	if err := errors.Join(n.underlay.leave(ctx, n.machine.ns), n.machine.ns.Remove()); err != nil {
		return err
	}
	n.machine, n.runtime, n.kubelet, n.proxy = nil, nil, nil, nil
	return errors.Join(n.group.Close(), n.groups.Remove(ctx, n.machineName))
}

// Boot starts a node that is off, with the same name, address and disk, and another boot ID. It returns
// when containerd answers and kube-proxy and the kubelet were started. Booting a running node is an
// error.
func (n *Node) Boot(ctx context.Context) error {
	if n.machine != nil {
		return fmt.Errorf("boot %s: it runs", n.options.Name)
	}
	for _, step := range []func(context.Context) error{
		n.boot, n.join, n.StartContainerd, n.startProxy, n.StartKubelet,
	} {
		if err := step(ctx); err != nil {
			return fmt.Errorf("boot %s: %w", n.options.Name, err)
		}
	}
	return nil
}

// Reboot calls Kill and Boot.
func (n *Node) Reboot(ctx context.Context) error {
	if err := n.Kill(ctx); err != nil {
		return err
	}
	return n.Boot(ctx)
}

// StopKubelet ends the kubelet. Its pods continue to run. Further calls do nothing.
func (n *Node) StopKubelet(ctx context.Context) error { return n.kubelet.end(ctx, syscall.SIGTERM) }

// StopContainerd ends containerd. Its containers and their shims continue to run. Further
// calls do nothing.
func (n *Node) StopContainerd(ctx context.Context) error { return n.runtime.end(ctx, syscall.SIGTERM) }

// canStart returns an error unless the node is on and a component does not run.
func (n *Node) canStart(name string, c *component) error {
	switch {
	case n.machine == nil:
		return fmt.Errorf("start %s of %s: %w", name, n.options.Name, ErrOff)
	case c.runs():
		return fmt.Errorf("start %s of %s: it runs", name, n.options.Name)
	}
	return nil
}

// PodNamespace opens the network namespace of a pod of this node by its UID; the caller
// must close it. For a pod without a process, or of another node, the error matches
// [fs.ErrNotExist].
func (n *Node) PodNamespace(_ context.Context, uid string) (*cnitest.Namespace, error) {
	pids, err := n.podProcesses(uid)
	if err != nil {
		return nil, fmt.Errorf("find pod %s on %s: %w", uid, n.options.Name, err)
	}
	for _, pid := range pids {
		ns, err := cnitest.OpenNamespace(filepath.Join("/proc", strconv.Itoa(pid), "ns/net"))
		if err == nil || !errors.Is(err, fs.ErrNotExist) {
			return ns, err
		}
	}
	return nil, fmt.Errorf("find pod %s on %s: it has no process: %w", uid, n.options.Name, fs.ErrNotExist)
}

// podProcesses returns the processes in the kubelet's cgroup for the pod, whose name is as
// in cgroupfs: kubepods/[CLASS/]podUID.
func (n *Node) podProcesses(uid string) ([]int, error) {
	var pids []int
	for _, root := range n.groups.All {
		err := filepath.WalkDir(filepath.Join(root, n.machineName), func(dir string, entry fs.DirEntry, err error) error {
			switch {
			case errors.Is(err, fs.ErrNotExist): // the process ended in the meantime
				return nil
			case err != nil:
				return err
			case !entry.IsDir() || !strings.Contains(dir, "/pod"+uid):
				return nil
			}
			found, err := home.Processes(dir)
			pids = append(pids, found...)
			return err
		})
		if err != nil || len(pids) > 0 {
			return pids, err
		}
	}
	return nil, nil
}

func (n *Node) logs() string { return filepath.Join(n.dir, "logs") }

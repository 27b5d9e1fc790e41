package lab

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// lab is one run: a cluster and its steps.
type lab struct {
	options
	out    *console
	before hook
	quiet  time.Duration // of the step "idle"

	wire     *cnitest.Namespace // holds the underlay
	underlay *cnitest.Underlay
	nodes    []*node
}

// run runs the steps and cleans up.
func (l *lab) run(ctx context.Context) int {
	l.out.banner(l.options)
	if err := l.removeLeftovers(); err != nil {
		l.out.fail("leftovers", err, l.dir())
		return exitFailed
	}
	code := l.walk(ctx)
	if l.keep && code == exitOK {
		return l.leaveUp()
	}
	return l.finish(code)
}

// walk runs the steps until one fails.
func (l *lab) walk(ctx context.Context) int {
	for _, s := range l.steps() {
		err := l.walkStep(ctx, s)
		switch {
		case err == nil:
		case ctx.Err() != nil:
			l.out.say("interrupted in step %q", s.name)
			return exitInterrupted
		default:
			l.out.fail(s.name, err, l.saveLogs())
			return exitFailed
		}
	}
	return exitOK
}

func (l *lab) walkStep(ctx context.Context, s step) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	l.out.title(s.name, s.about)
	if l.before != nil {
		if err := l.before(ctx, s.name, l); err != nil {
			return err
		}
	}
	return s.run(l, ctx)
}

// pods returns the pods of all nodes.
func (l *lab) pods() []*pod {
	var all []*pod
	for _, n := range l.nodes {
		all = append(all, n.pods...)
	}
	return all
}

func (l *lab) topologyFile() string { return filepath.Join(l.dir(), "topology.json") }

// publish writes the topology for the agents: the nodes of the cluster, and additional nodes.
func (l *lab) publish(others ...overlay.Node) error {
	var members []overlay.Node
	for _, n := range l.nodes {
		members = append(members, n.member)
	}
	return file.Write(l.topologyFile(), slices.Concat(members, others))
}

// saveLogs copies the logs of the run to a directory that the clean-up does not remove.
func (l *lab) saveLogs() string {
	saved, err := os.MkdirTemp("", "cnikit-lab-"+l.name+"-failed-")
	if err != nil {
		return "none: " + err.Error()
	}
	for _, path := range files(l.dir()) { // os.CopyFS fails at a socket
		to := filepath.Join(saved, l.name, strings.TrimPrefix(path, l.dir()))
		if content, gone := os.ReadFile(path); gone == nil {
			err = errors.Join(err, os.MkdirAll(filepath.Dir(to), 0o755), os.WriteFile(to, content, 0o644))
		}
	}
	if err != nil {
		return saved + " (incomplete: " + err.Error() + ")"
	}
	return filepath.Join(saved, l.name)
}

// buildNodes makes the underlay and the nodes.
func (l *lab) buildNodes(ctx context.Context) (err error) {
	if l.wire, err = cnitest.CreateNamespace(namespaceDir, l.namespace("underlay")); err != nil {
		return err
	}
	if l.underlay, err = cnitest.NewUnderlay(l.wire, underlayMTU); err != nil {
		return err
	}
	var rows [][]string
	for range l.nodeCount {
		n, err := l.addNode(ctx)
		if err != nil {
			return err
		}
		rows = append(rows, []string{n.member.Name, n.ns.Name(), n.member.Addresses[0], strings.Join(n.member.PodCIDRs, ", ")})
	}
	l.out.table([]string{"NODE", "NAMESPACE", "UNDERLAY", "PODS"}, rows)
	return l.publish()
}

// startAgents starts an agent in each node and waits until all have finished their setup.
func (l *lab) startAgents(ctx context.Context) error {
	for _, n := range l.nodes {
		if err := n.startAgent(ctx); err != nil {
			return err
		}
	}
	took, err := l.settle(ctx)
	if err != nil {
		return err
	}
	for _, n := range l.nodes {
		if err := n.inNetwork(network, func(r chain.Runner, list *chain.List) error { return r.Status(ctx, list) }); err != nil {
			return fmt.Errorf("STATUS on %s: %w", n.member.Name, err)
		}
	}
	l.out.say("ready after %s: tunnel, routes, neighbours, forwarding entries, conflist; STATUS agrees", milliseconds(took))
	return nil
}

// attachPods starts the pods of every node.
func (l *lab) attachPods(ctx context.Context) error {
	start := time.Now()
	for _, n := range l.nodes {
		if err := l.fill(ctx, n); err != nil {
			return err
		}
	}
	took := time.Since(start)
	var rows [][]string
	for _, p := range l.pods() {
		if err := p.check(ctx, network, "eth0"); err != nil {
			return fmt.Errorf("CHECK of %s: %w", p.name, err)
		}
		rows = append(rows, []string{p.name, p.addrs[ipv4].String(), p.addrs[ipv6].String()})
	}
	l.out.table([]string{"POD", "IPV4", "IPV6"}, rows)
	l.out.say("%s for each ADD, and CHECK agrees", milliseconds(took/time.Duration(len(rows))))
	return nil
}

// fill starts the pods of one node.
func (l *lab) fill(ctx context.Context, n *node) error {
	for i := range l.podCount {
		p, err := l.startPod(ctx, n, fmt.Sprintf("pod%d", i+1))
		if err != nil {
			return err
		}
		n.pods = append(n.pods, p)
	}
	return nil
}

// lockDir makes the directory of a lab and locks it, so that a second lab of the same name fails.
// unlock removes the directory if it is empty.
func lockDir(dir string) (unlock func(), err error) {
	for {
		// A lab that ends removes the parent. Open then fails, too.
		if err := os.MkdirAll(dir, 0o755); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("make the directory of the lab: %w", err)
		}
		f, err := os.Open(dir)
		if errors.Is(err, fs.ErrNotExist) {
			continue // another lab has just ended
		}
		if err != nil {
			return nil, fmt.Errorf("open the directory of the lab: %w", err)
		}
		if err := flock(f); err != nil {
			return nil, errors.Join(fmt.Errorf("lab %q is running (lock %s: %w); use another -name", filepath.Base(dir), dir, err), f.Close())
		}
		if same(f, dir) {
			return func() {
				_ = os.Remove(dir)
				_ = os.Remove(filepath.Dir(dir))
				funlock(f)
				_ = f.Close()
			}, nil
		}
		_ = f.Close()
	}
}

// same reports whether the open file is still at path.
func same(f *os.File, path string) bool {
	one, err := f.Stat()
	if err != nil {
		return false
	}
	other, err := os.Stat(path)
	return err == nil && os.SameFile(one, other)
}

// keptFile marks a lab that was left up with -keep.
const keptFile = "kept"

func (o options) isKept() bool {
	_, err := os.Stat(filepath.Join(o.dir(), keptFile))
	return !errors.Is(err, fs.ErrNotExist)
}

// downCommand returns the command that takes the lab down.
func (o options) downCommand() string {
	self, err := os.Executable()
	if err != nil {
		self = os.Args[0]
	}
	return self + " -down -name " + o.name
}

// leaveUp prints commands to explore a cluster that stays up, and to take it down.
func (l *lab) leaveUp() int {
	if err := os.WriteFile(filepath.Join(l.dir(), keptFile), nil, 0o600); err != nil {
		l.out.fail("keep", err, l.dir())
		return l.finish(exitFailed)
	}
	first, second := l.nodes[0], l.nodes[1]
	l.out.title("kept", "every step passed; the cluster stays up")
	l.out.say(`
Look around on a node:
  ip netns exec %[1]s ip -d link show %[2]s
  ip netns exec %[1]s ip route show proto 155
  ip netns exec %[1]s bridge fdb show dev %[2]s
Ask its agent, also with plan or check (it runs without a resync, so only check finds a new firewall):
  ip netns exec %[1]s %[7]s/cnikit-agent status -status-file %[5]s/status.json
  ip netns exec %[1]s %[7]s/cnikit-agent gc -check -bin-dir %[7]s -status-file %[5]s/status.json
  ip netns exec %[1]s curl -s 127.0.0.1:9655/metrics
In a pod:
  ip netns exec %[3]s ip addr
  ip netns exec %[3]s ip route get %[4]s
Break something, and watch the agent repair it:
  ip netns exec %[1]s timeout 3 ip monitor link route & sleep 1; ip netns exec %[1]s ip link del %[2]s; wait
The node's status, conflist, leases, result cache and log are in
  %[5]s
Attach one more pod there, by the runtime of the CNI project (see "ip netns list"; it caches in /var/lib/cni, which gc does not read here):
  ip netns add mine
  ip netns exec %[1]s env NETCONFPATH=%[6]s CNI_PATH=%[7]s %[7]s/cnitool add %[8]s /run/netns/mine
  ip netns exec %[1]s env NETCONFPATH=%[6]s CNI_PATH=%[7]s %[7]s/cnitool del %[8]s /run/netns/mine
Take it down, with everything that runs in its namespaces:
  %[9]s
`, first.ns.Name(), device, first.pods[0].ns.Name(), second.pods[0].addrs[ipv4], first.dir, first.confDir(), l.bin, network, l.downCommand())
	l.release()
	return exitOK
}

// takeAway removes the remains of the lab.
func (l *lab) takeAway() int {
	r, err := l.remove()
	switch {
	case err != nil:
		l.out.fail("down", err, l.dir())
		return exitFailed
	case r.nothing():
		l.out.say("lab %q is not up", l.name)
	default:
		l.out.title("down", "removed "+r.String())
	}
	return exitOK
}

// endGrace is the time that processes have to end after SIGTERM.
const endGrace = 3 * time.Second

// removed lists the things that a clean-up removed.
type removed struct {
	namespaces int
	processes  []string
	files      int
}

func (r removed) nothing() bool { return r.namespaces == 0 && len(r.processes) == 0 && r.files == 0 }

func (r removed) String() string {
	return count(r.namespaces, "namespace") + ", " + count(len(r.processes), "process") + ", " + count(r.files, "file")
}

// remove ends every process of this lab, of any run, and removes its namespaces and the content of
// its directory. The caller has the lock.
func (o options) remove() (removed, error) {
	var r removed
	paths, err := cnitest.FindNamespaces(namespaceDir, o.namespace(""))
	errs := []error{err}
	for _, path := range paths {
		ended, err := empty(path)
		r.processes = append(r.processes, ended...)
		errs = append(errs, err, cnitest.RemoveNamespace(path))
		r.namespaces++
	}
	errs = append(errs, unmountBPF(o.bpfDir()))
	entries, err := os.ReadDir(o.dir())
	if !errors.Is(err, fs.ErrNotExist) {
		errs = append(errs, err)
	}
	r.files = len(files(o.dir()))
	for _, entry := range entries {
		errs = append(errs, os.RemoveAll(filepath.Join(o.dir(), entry.Name())))
	}
	return r, errors.Join(errs...)
}

// empty ends the processes in a namespace.
func empty(path string) (ended []string, err error) {
	ns, err := cnitest.OpenNamespace(path)
	if err != nil {
		return nil, nil // a mount point without its namespace has no processes
	}
	defer func() { _ = ns.Close() }()
	processes, err := ns.EndProcesses(endGrace)
	for _, p := range processes {
		ended = append(ended, brief(p))
	}
	return ended, err
}

// brief describes a process by its number and the beginning of its command.
func brief(p cnitest.Process) string {
	const most = 48
	program, args, _ := strings.Cut(p.Command, " ")
	command := filepath.Base(program) + " " + args
	if len(command) > most {
		command = command[:most] + " …"
	}
	return fmt.Sprintf("process %d: %s", p.PID, command)
}

// removeLeftovers cleans up after a run that was killed, and reports it.
func (l *lab) removeLeftovers() error {
	r, err := l.remove()
	if !r.nothing() {
		l.out.title("leftovers", "an earlier run did not clean up; removed "+r.String())
		for _, p := range r.processes {
			l.out.say("- %s", p)
		}
	}
	return err
}

// finish cleans up at the end of every run. It takes no context, because an interrupt of the lab
// must not interrupt the clean-up.
func (l *lab) finish(code int) int {
	r, err := l.remove()
	for _, n := range l.nodes {
		n.reap()
	}
	l.release()
	if err == nil {
		err = l.nothingLeft()
	}
	if err != nil {
		l.out.fail("clean-up", err, l.dir())
		return max(code, exitFailed)
	}
	if code == exitOK {
		l.out.title("done", "every step passed; "+count(r.namespaces, "namespace")+" removed")
	} else {
		l.out.title("clean-up", "removed "+r.String())
	}
	return code
}

func (l *lab) nothingLeft() error {
	paths, err := cnitest.FindNamespaces(namespaceDir, l.namespace(""))
	if err == nil && len(paths) > 0 {
		err = fmt.Errorf("namespaces are left: %s", strings.Join(paths, ", "))
	}
	return err
}

// release closes the handles of the run.
func (l *lab) release() {
	for _, n := range l.nodes {
		n.release()
	}
	if l.wire != nil {
		_ = l.wire.Close()
	}
}

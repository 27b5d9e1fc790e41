package lab

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

const agentProgram = "cnikit-agent"

// node is a member of the cluster: a network namespace, and a directory in place of /etc and /var.
type node struct {
	member   overlay.Node
	ns       *cnitest.Namespace
	dir      string
	bin      string
	topology string
	flags    []string // of its agent, besides the usual ones
	pods     []*pod
	log      *os.File      // of the agent and the plugins
	before   cnitest.State // state before the agent ran

	agent *cnitest.Cmd // nil: not running
	stop  context.CancelFunc
}

// addNode makes the next node and connects it to the underlay, without an agent.
func (l *lab) addNode(ctx context.Context) (*node, error) {
	number := len(l.nodes) + 1
	n := &node{member: member(number), bin: l.bin, topology: l.topologyFile()}
	n.dir = filepath.Join(l.dir(), n.member.Name)
	for _, dir := range []string{n.confDir(), n.dataDir(), n.cacheDir()} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return nil, err
		}
	}
	var err error
	if n.log, err = os.Create(filepath.Join(n.dir, "log")); err != nil {
		return nil, err
	}
	if n.ns, err = cnitest.CreateNamespace(namespaceDir, l.namespace(n.member.Name)); err != nil {
		return nil, errors.Join(err, n.log.Close())
	}
	l.nodes = append(l.nodes, n)
	if err := l.underlay.Join(ctx, n.ns, "eth0", netip.PrefixFrom(nodeAddr(number), underlayBits)); err != nil {
		return nil, err
	}
	n.before, err = n.state()
	return n, err
}

func (n *node) confDir() string    { return filepath.Join(n.dir, "conf") }
func (n *node) dataDir() string    { return filepath.Join(n.dir, "data") }
func (n *node) cacheDir() string   { return filepath.Join(n.dir, "cache") }
func (n *node) statusFile() string { return filepath.Join(n.dir, "status.json") }

// state returns everything that the cluster's software may change on the node.
func (n *node) state() (cnitest.State, error) { return n.ns.State(n.confDir()) }

// agentCommand prepares a command of the agent for this node.
func (n *node) agentCommand(ctx context.Context, command string, flags ...string) *cnitest.Cmd {
	names := []string{"-network", network, "-device", device, "-conf-dir", n.confDir(), "-status-file", n.statusFile(), "-data-dir", n.dataDir()}
	cmd := n.ns.Command(ctx, filepath.Join(n.bin, agentProgram), slices.Concat([]string{command}, flags, names)...)
	cmd.Stdout, cmd.Stderr = n.log, n.log
	detach(cmd.Cmd)
	return cmd
}

// startAgent starts the agent as a separate process, which outlives the lab.
func (n *node) startAgent(ctx context.Context) error {
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	cmd := n.agentCommand(ctx, "run", "-node", n.member.Name, "-topology", n.topology, "-result-cache", n.cacheDir(),
		"-resync", "-1s") // no periodic look: events must start each repair
	cmd.Args = append(cmd.Args, n.flags...)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = patience // from SIGTERM to SIGKILL
	if err := cmd.Start(); err != nil {
		stop()
		return fmt.Errorf("start agent of %s: %w", n.member.Name, err)
	}
	n.agent, n.stop = cmd, stop
	return nil
}

// stopAgent ends the agent with SIGTERM, as an init system does, and requires success.
func (n *node) stopAgent() error {
	n.stop()
	err := n.agent.Wait()
	code := n.agent.ProcessState.ExitCode()
	n.agent, n.stop = nil, nil
	if code != 0 {
		return &failure{fmt.Sprintf("that the agent of %s ends with exit code 0 after SIGTERM", n.member.Name), fmt.Sprint(err)}
	}
	return nil
}

// killAgent ends the agent with SIGKILL.
func (n *node) killAgent() error {
	defer n.stop()
	if err := n.agent.Process.Kill(); err != nil {
		return fmt.Errorf("kill agent of %s: %w", n.member.Name, err)
	}
	_ = n.agent.Wait() // returns the error of the kill
	n.agent = nil
	return os.Remove(n.statusFile())
}

// runtime returns the runtime side of the node: a runner of conflists.
func (n *node) runtime() chain.Runner {
	return chain.Runner{Executor: n.ns.Executor(cni.Exec{Stderr: n.log}), Path: []string{n.bin}, CacheDir: n.cacheDir()}
}

// inNetwork calls fn with a network from the node's conflists.
func (n *node) inNetwork(name string, fn func(chain.Runner, *chain.List) error) error {
	list, err := chain.LoadNetwork(n.confDir(), name)
	if err != nil {
		return err
	}
	return fn(n.runtime(), list)
}

// operate runs an operator's command on the node.
func (n *node) operate(ctx context.Context, command ...string) error {
	out, err := n.ns.Command(ctx, command[0], command[1:]...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s on %s: %w: %s", strings.Join(command, " "), n.member.Name, err, strings.TrimSpace(string(out)))
	}
	return nil
}

// release closes the handles of the node. Its processes continue.
func (n *node) release() {
	for _, p := range n.pods {
		_ = p.ns.Close()
	}
	for _, c := range []io.Closer{n.ns, n.log} {
		_ = c.Close()
	}
}

// reap waits for an ended agent.
func (n *node) reap() {
	if n.agent != nil {
		n.stop()
		_ = n.agent.Wait()
	}
}

// family is an IP family.
type family string

const (
	ipv4 family = "IPv4"
	ipv6 family = "IPv6"
)

// families returns both IP families.
func families() []family { return []family{ipv4, ipv6} }

// pod is a container for the network: a namespace with an ID.
type pod struct {
	node   *node
	name   string // also the container ID
	ns     *cnitest.Namespace
	addrs  map[family]netip.Addr // of eth0
	before cnitest.State         // state before the first ADD
}

// newPod makes a namespace. The caller attaches it.
func (l *lab) newPod(n *node, name string) (*pod, error) {
	p := &pod{node: n, name: n.member.Name + "-" + name}
	var err error
	if p.ns, err = cnitest.CreateNamespace(namespaceDir, l.namespace(p.name)); err != nil {
		return nil, err
	}
	if p.before, err = p.ns.State(); err != nil {
		return nil, errors.Join(err, p.ns.Remove())
	}
	return p, nil
}

// startPod makes a pod and attaches it to the cluster's network.
func (l *lab) startPod(ctx context.Context, n *node, name string) (*pod, error) {
	p, err := l.newPod(n, name)
	if err != nil {
		return nil, err
	}
	result, err := p.add(ctx, network, "eth0")
	if err == nil {
		p.addrs, err = addresses(result)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("attach %s: %w", p.name, err), p.ns.Close())
	}
	return p, nil
}

// stop detaches the pod from the cluster's network and removes its namespace, whose state must be
// as before the ADD.
func (p *pod) stop(ctx context.Context) error {
	if err := p.del(ctx, network, "eth0"); err != nil {
		return fmt.Errorf("detach %s: %w", p.name, err)
	}
	after, err := p.ns.State()
	if err != nil {
		return err
	}
	left := append(running(p.ns), p.before.Diff(after))
	if text := strings.TrimSpace(strings.Join(left, "\n")); text != "" {
		return &failure{"the namespace of " + p.name + " as it was before ADD", text}
	}
	return p.ns.Remove()
}

func (p *pod) attachment(ifName string) chain.Attachment {
	return chain.Attachment{ContainerID: p.name, NetNS: p.ns.Path(), IfName: ifName}
}

// add attaches the pod to a network of its node.
func (p *pod) add(ctx context.Context, name, ifName string) (result *cni.Result, err error) {
	err = p.node.inNetwork(name, func(r chain.Runner, list *chain.List) (err error) {
		result, err = r.Add(ctx, list, p.attachment(ifName))
		return err
	})
	return result, err
}

// check runs CHECK on the attachment.
func (p *pod) check(ctx context.Context, name, ifName string) error {
	return p.node.inNetwork(name, func(r chain.Runner, list *chain.List) error {
		return r.Check(ctx, list, p.attachment(ifName))
	})
}

// del detaches the pod from a network of its node.
func (p *pod) del(ctx context.Context, name, ifName string) error {
	return p.node.inNetwork(name, func(r chain.Runner, list *chain.List) error {
		return r.Del(ctx, list, p.attachment(ifName))
	})
}

// addresses returns the address of each family in a result.
func addresses(r *cni.Result) (map[family]netip.Addr, error) {
	addrs := map[family]netip.Addr{}
	for _, ip := range r.IPs {
		if addr := ip.Address.Addr(); addr.Is4() {
			addrs[ipv4] = addr
		} else {
			addrs[ipv6] = addr
		}
	}
	if len(addrs) != 2 {
		return nil, &failure{"an address of each family", fmt.Sprintf("%v", r.IPs)}
	}
	return addrs, nil
}

const cnitoolProgram = "cnitool"

// runCNITool attaches a pod with the runtime of the CNI project, because our runtime and our plugin
// could share a mistake.
func (l *lab) runCNITool(ctx context.Context) error {
	n := l.nodes[0]
	before, err := l.states()
	if err != nil {
		return err
	}
	p, err := l.newPod(n, "cnitool")
	if err != nil {
		return err
	}
	defer func() { _ = p.ns.Remove() }()
	result, err := n.cnitool(ctx, "add", p)
	if err != nil {
		return err
	}
	parsed, err := cni.ParseResult(result, "1.0.0")
	if err != nil {
		return fmt.Errorf("parse the output of cnitool: %w", err)
	}
	if p.addrs, err = addresses(parsed); err != nil {
		return err
	}
	n.pods = append(n.pods, p)
	_, err = l.pingAll(ctx)
	pairs := l.pairs()
	n.pods = n.pods[:len(n.pods)-1]
	if err != nil {
		return err
	}
	for _, command := range []string{"check", "del", "del"} {
		if _, err := n.cnitool(ctx, command, p); err != nil {
			return err
		}
	}
	l.out.say("add (%s, %s), check, del twice; %s answered", p.addrs[ipv4], p.addrs[ipv6], pairs)
	return l.asBefore(ctx, before)
}

// cnitool runs the program inside the node and returns its output. The program keeps its cache in
// /var/lib/cni, so it runs in a mount namespace with its own /var/lib.
func (n *node) cnitool(ctx context.Context, command string, p *pod) ([]byte, error) {
	varLib := filepath.Join(n.dir, "var-lib")
	if err := os.MkdirAll(varLib, 0o755); err != nil {
		return nil, err
	}
	cmd := n.ns.Command(ctx, "unshare", "--mount", "sh", "-ec", `mount --bind "$0" /var/lib; exec "$@"`,
		varLib, filepath.Join(n.bin, cnitoolProgram), command, network, p.ns.Path())
	cmd.Env = append(os.Environ(), "NETCONFPATH="+n.confDir(), "CNI_PATH="+n.bin)
	var said strings.Builder
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("cnitool %s %s %s: %w: %s%s", command, network, p.ns.Path(), err, said.String(), out)
	}
	return out, nil
}

package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster/home"
)

// Cluster is a running cluster. Its methods may be called from several goroutines, but not at the
// same time as Close or a method that changes the API server or etcd.
type Cluster struct {
	options  Options
	home     *home.Home
	janitor  *exec.Cmd
	alive    io.Closer // the janitor's standard input, which ends with this process
	groups   home.Hierarchies
	group    *os.File // of the control plane
	underlay *underlay
	control  *controlPlane
	nodes    []*Node
}

// Start removes the remains of killed runs, starts a cluster, and returns when the API is ready,
// every Node is registered with its Pod CIDRs, and every node has the images. After an error, or
// if ctx ends, it removes the whole cluster. The end of ctx after Start has no effect on the
// cluster.
func Start(ctx context.Context, o Options) (*Cluster, error) {
	c := &Cluster{options: o.withDefaults()}
	if err := c.options.check(); err != nil {
		return nil, err
	}
	if err := c.start(ctx); err != nil {
		c.sayLogs()
		if ctx.Err() != nil { // a killed command reports only the signal
			err = fmt.Errorf("%w: %w", context.Cause(ctx), err)
		}
		return nil, errors.Join(fmt.Errorf("start cluster: %w", err), c.Close(context.WithoutCancel(ctx)))
	}
	return c, nil
}

func (c *Cluster) start(ctx context.Context) (err error) {
	if c.groups, err = home.FindHierarchies(); err != nil {
		return err
	}
	if err := c.startJanitor(); err != nil {
		return fmt.Errorf("start janitor: %w", err)
	}
	if c.home, err = home.Open(ctx, c.options.Dir, c.groups); err != nil {
		return err
	}
	if c.underlay, err = newUnderlay(c.options.DualStack); err != nil {
		return err
	}
	if err := c.boot(ctx); err != nil {
		return err
	}
	images, err := c.images(ctx)
	if err != nil {
		return err
	}
	if err := c.control.startStore(); err != nil {
		return err
	}
	if err := c.join(ctx); err != nil {
		return err
	}
	if c.options.APIOnly {
		return c.control.awaitAPI(ctx, "/readyz")
	}
	serving := make(chan struct{}) // closed when the API server accepts requests
	steps := []func(context.Context) error{func(ctx context.Context) error { return c.startControl(ctx, serving) }}
	for _, n := range c.nodes {
		steps = append(steps, func(ctx context.Context) error { return c.startNode(ctx, n, images, serving) })
	}
	if err := parallel(ctx, steps...); err != nil {
		return err
	}
	if err := c.awaitNodes(ctx); err != nil {
		return err
	}
	return c.startDNS(ctx)
}

// boot starts the machines.
func (c *Cluster) boot(ctx context.Context) (err error) {
	control := c.home.Name + "-control"
	if c.group, err = c.groups.Create(control); err != nil {
		return err
	}
	if c.control, err = newControlPlane(ctx, control, filepath.Join(c.home.Dir, "control"),
		c.group, c.options); err != nil {
		return err
	}
	var steps []func(context.Context) error
	for i, o := range c.options.Nodes {
		n := &Node{
			options: o, machineName: c.home.Name + "-" + o.Name, dir: filepath.Join(c.home.Dir, "node-"+o.Name),
			addr:    addrOf(i),
			cluster: c.options, kubeconfig: c.control.kubeconfig(), underlay: c.underlay, groups: c.groups,
		}
		c.nodes = append(c.nodes, n)
		steps = append(steps, func(context.Context) error {
			if err := n.setUp(); err != nil {
				return err
			}
			return n.boot(ctx)
		})
	}
	return parallel(ctx, steps...)
}

func addrOf(node int) netip.Addr {
	a := netip.MustParsePrefix(underlay4).Addr().As4()
	a[3] = byte(firstNode + node)
	return netip.AddrFrom4(a)
}

func (c *Cluster) join(ctx context.Context) error {
	if err := c.underlay.join(ctx, c.control.ns, netip.MustParseAddr(apiHost)); err != nil {
		return err
	}
	for _, n := range c.nodes {
		if err := n.join(ctx); err != nil {
			return err
		}
	}
	return nil
}

// startControl starts the clients of the API server before the server is ready, because that
// takes as long as its start. The kubelets retry until then. The controller manager ends if the
// API server is not healthy ten seconds after the start of the controller manager.
func (c *Cluster) startControl(ctx context.Context, serving chan<- struct{}) error {
	began := time.Now()
	if err := c.control.awaitAPI(ctx, "/livez/ping"); err != nil {
		return err
	}
	close(serving)
	if err := c.control.awaitAPI(ctx, "/healthz"); err != nil {
		return err
	}
	if err := c.control.startControllers(); err != nil {
		return err
	}
	if err := c.control.awaitAPI(ctx, "/readyz"); err != nil {
		return err
	}
	c.say("API ready: %v", since(began))
	return nil
}

func (c *Cluster) startNode(ctx context.Context, n *Node, images []string, serving <-chan struct{}) error {
	began := time.Now()
	if err := n.StartContainerd(ctx); err != nil {
		return err
	}
	if err := n.importImages(ctx, images); err != nil {
		return err
	}
	c.say("%s: containerd %s with %d images: %v", n.Name(), n.Containerd(), len(images), since(began))
	select {
	case <-serving:
		if err := n.startProxy(ctx); err != nil {
			return err
		}
		return n.StartKubelet(ctx)
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (c *Cluster) awaitNodes(ctx context.Context) error {
	began := time.Now()
	needed := []*component{c.control.api, c.control.controller, c.control.scheduler}
	for _, n := range c.nodes {
		needed = append(needed, n.kubelet)
	}
	err := await(ctx, "every Node is registered and has Pod CIDRs", c.registered, needed...)
	if err != nil {
		return err
	}
	c.say("%d Nodes registered: %v more", len(c.nodes), since(began))
	return c.routePods(ctx)
}

// routePods adds routes to the pods for the API server's proxy. It does not follow a Node that is
// recreated with other Pod CIDRs.
func (c *Cluster) routePods(ctx context.Context) error {
	list, err := c.control.core.Nodes().List(ctx, metav1.ListOptions{})
	if err != nil {
		return err
	}
	for _, o := range list.Items {
		routers := c.underlay.addresses(c.Node(o.Name).addr)
		for _, cidr := range o.Spec.PodCIDRs {
			pods := netip.MustParsePrefix(cidr).Addr()
			i := slices.IndexFunc(routers, func(a netip.Addr) bool { return a.Is4() == pods.Is4() })
			if i < 0 {
				continue
			}
			if err := ip(ctx, c.control.ns, "route", "add", cidr, "via", routers[i].String()); err != nil {
				return err
			}
		}
	}
	return nil
}

func since(t time.Time) time.Duration { return time.Since(t).Round(time.Millisecond) }

// registered returns an error that names a Node that is missing or has no Pod CIDRs.
func (c *Cluster) registered(ctx context.Context) error {
	list, err := c.control.core.Nodes().List(ctx, metav1.ListOptions{})
	if err != nil {
		return err
	}
	cidrs := map[string]int{}
	for _, n := range list.Items {
		cidrs[n.Name] = len(n.Spec.PodCIDRs)
	}
	for _, n := range c.nodes {
		if cidrs[n.Name()] < 2 { // one of each family
			return fmt.Errorf("node %s has %d Pod CIDRs", n.Name(), cidrs[n.Name()])
		}
	}
	return nil
}

// Close ends all processes of the cluster and removes it. Further calls do nothing.
func (c *Cluster) Close(ctx context.Context) error {
	var errs []error
	for _, n := range c.nodes {
		errs = append(errs, n.Kill(ctx))
	}
	if c.control != nil {
		errs = append(errs, c.control.off(ctx))
	}
	if c.underlay != nil {
		errs = append(errs, c.underlay.ns.Remove())
	}
	if c.group != nil {
		_ = c.group.Close() // fails only on the second call
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close cluster: %w", err)
	}
	if c.home != nil {
		if err := c.home.Remove(ctx, c.groups); err != nil {
			return err
		}
	}
	if c.janitor == nil || c.janitor.ProcessState != nil {
		return nil
	}
	_ = c.alive.Close() // dismisses the janitor
	if err := c.janitor.Wait(); err != nil {
		return fmt.Errorf("end janitor: %w", err)
	}
	return nil
}

// Kubeconfig returns the path of a file with the configuration of an administrator. Its address
// is on the underlay: programs that use it must run on a node, or through [Cluster.Kubectl].
func (c *Cluster) Kubeconfig() string { return c.control.kubeconfig() }

// Kubectl prepares a run of kubectl as administrator, on the underlay. Killing the started
// process kills kubectl.
func (c *Cluster) Kubectl(ctx context.Context, args ...string) *exec.Cmd {
	args = append([]string{"--kubeconfig=" + c.Kubeconfig()}, args...)
	return c.control.command(ctx, c.options.Binaries.Path("kube/kubectl"), args...)
}

// Config returns a copy of the configuration for a client in this process; its connections reach
// the API server from any namespace.
func (c *Cluster) Config() *rest.Config { return rest.CopyConfig(c.control.config) }

// APIServer returns the address of the API server on the underlay.
func (c *Cluster) APIServer() (host string, port int) { return apiHost, apiPort }

// Nodes returns the nodes in the order of the options.
func (c *Cluster) Nodes() []*Node { return c.nodes }

// Node returns a node by its name, or nil.
func (c *Cluster) Node(name string) *Node {
	for _, n := range c.nodes {
		if n.Name() == name {
			return n
		}
	}
	return nil
}

// Command prepares a process on the control plane, with its network and processes, and the files
// of this machine. Killing the started process kills the process there.
func (c *Cluster) Command(ctx context.Context, name string, args ...string) *exec.Cmd {
	return c.control.command(ctx, name, args...)
}

// sayLogs prints the end of each log before the log is removed.
func (c *Cluster) sayLogs() {
	if c.home == nil {
		return
	}
	logs, _ := filepath.Glob(filepath.Join(c.home.Dir, "*", "logs", "*.log")) // the pattern is good
	for _, log := range logs {
		c.say("%s ends:\n%s", log, tail(log))
	}
}

func (c *Cluster) say(format string, args ...any) {
	fmt.Fprintf(c.options.Log, "cluster %s: %s\n", c.home.ID, fmt.Sprintf(format, args...))
}

// startJanitor starts the command janitor, which cleans up if this process is killed. It has a session of its own, so
// that a terminal cannot interrupt it.
func (c *Cluster) startJanitor() (err error) {
	cmd := exec.Command(c.options.Binaries.Path("janitor"), c.options.Dir)
	cmd.Dir, cmd.Env = "/", environ()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if c.alive, err = cmd.StdinPipe(); err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	c.janitor = cmd
	return nil
}

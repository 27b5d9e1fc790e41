package overlaytest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// A Pod is a network namespace on a [Node], with one of its attachments. [Pod.TryAttach] returns a further Pod for each
// further network, which shares the namespace.
type Pod struct {
	*cnitest.Namespace
	IPs []netip.Addr // from the result of ADD

	node       *Node
	attachment chain.Attachment
	network    *chain.List // This is the configuration of the ADD, or nil without one.
	secondary  bool        // TryAttach has returned this Pod.
}

// NewPod returns a pod without a network, for a secondary agent on a node that has no pod network. The name is as for
// [Node.AddPod]. Connect the pod with [Pod.TryAttach], or with Attach of package overlaytest/kube.
func (n *Node) NewPod(name string) *Pod {
	c := n.cluster
	c.Helper()

	p := &Pod{Namespace: rig.NewNamespace(c), node: n}
	p.attachment = chain.Attachment{
		ContainerID: strings.ToLower(rand.Text()), NetNS: p.Path(), Args: rig.KubeletArgs(name),
	}
	c.must(os.Symlink(p.Path(), p.netNSLink()), "create a pod")
	return p
}

// AddPod attaches a new pod as a container runtime does: with one ADD, by the first conflist in /etc/cni/net.d and the
// plugins in /opt/cni/bin. If name is like "shop/web", the plugins get this Kubernetes namespace and pod name.
func (n *Node) AddPod(name string) *Pod {
	n.cluster.Helper()
	p, err := n.TryAddPod(name, nil)
	n.cluster.must(err, fmt.Sprintf("add the pod %s to %s", name, n.Name))
	return p
}

// TryAddPod is like [Node.AddPod], but returns the error if a plugin refuses the pod. It passes capability arguments,
// such as "portMappings", to the plugins that declare them. A pod's annotations are the capability
// "io.kubernetes.cri.pod-annotations", with a map[string]string.
func (n *Node) TryAddPod(name string, capabilities map[string]any) (*Pod, error) {
	n.cluster.Helper()
	p := n.NewPod(name)
	if err := p.add(n.conflist(), "eth0", capabilities); err != nil {
		p.Delete()
		return nil, err
	}
	return p, nil
}

// TryAttach gives the pod a further interface, as Multus does: with one ADD that has the pod's CNI_ARGS. config is a
// conflist or a single plugin, with a name. capabilities are as for [Node.TryAddPod], such as "ips" and "mac".
//
// It returns the pod as that network sees it, with the IPs of this interface. If a plugin refuses, it returns the
// error, and the pod keeps its other interfaces.
func (p *Pod) TryAttach(config, ifName string, capabilities map[string]any) (*Pod, error) {
	c := p.node.cluster
	c.Helper()
	network, err := chain.Parse([]byte(config))
	c.must(err, "read the network for "+ifName)
	p.node.networks[config] = network

	attached := &Pod{Namespace: p.Namespace, node: p.node, attachment: p.attachment, secondary: true}
	if err := attached.add(network, ifName, capabilities); err != nil {
		return nil, err
	}
	return attached, nil
}

// add sends ADD. After an error, the runner has rolled it back.
func (p *Pod) add(network *chain.List, ifName string, capabilities map[string]any) (err error) {
	n := p.node
	n.cluster.Helper()
	n.cluster.requireAgents()

	p.attachment.IfName = ifName
	p.attachment.Capabilities = capabilities
	if p.IPs, err = rig.Attach(n.cluster, n.runner(), network, p.attachment); err != nil {
		return err
	}

	p.network = network
	n.pods = append(n.pods, p)
	return nil
}

// netNSLink returns the path of the symlink through which the agent finds the pod's namespace.
func (p *Pod) netNSLink() string { return p.node.Path("/run/netns/" + p.attachment.ContainerID) }

func (n *Node) runner() chain.Runner {
	return n.machine.Runner(n.cluster, binDir, n.Path(chain.DefaultCacheDir))
}

func (n *Node) conflists() []string {
	names, _ := fs.Glob(os.DirFS(n.Path(confDir)), "*.conflist") // the pattern is valid
	return names
}

func (n *Node) conflist() *chain.List {
	c := n.cluster
	c.Helper()
	names := n.conflists()
	if len(names) == 0 {
		c.Fatalf("%s has no conflist in %s; start its agent, with that directory as -conf-dir, "+
			"or use NewPod if the agent is secondary", n.Name, confDir)
	}

	list, err := chain.Load(n.Path(confDir + "/" + names[0]))
	c.must(err, "read the conflist of "+n.Name)
	return list
}

// Reach waits until each IP of the other pod answers a ping. It waits because a ready node may not have its routes
// yet. For a single packet use [cnitest.Namespace.Ping], and to count losses [cnitest.OpenUDP].
func (p *Pod) Reach(other *Pod) {
	c := p.node.cluster
	c.Helper()
	if len(other.IPs) == 0 {
		c.Fatalf("the pod on %s has no IP", other.node.Name)
	}

	for _, ip := range other.IPs {
		step := fmt.Sprintf("ping %v on %s from a pod on %s for %v", ip, other.node.Name, p.node.Name, c.limit)
		c.await(step, func() error {
			_, err := p.Ping(c.Context(), cnitest.Ping{To: ip, Timeout: 200 * time.Millisecond})
			return err
		})
	}
}

// Check sends CHECK for the pod's attachment, with the configuration of its ADD, and returns the plugins' error. Before
// CNI 0.4.0, which added the command, the error matches [errors.ErrUnsupported].
func (p *Pod) Check() error {
	c := p.node.cluster
	c.Helper()
	if p.network == nil {
		c.Fatal("a pod from NewPod has no attachment; check the Pod that TryAttach has returned")
	}
	return p.node.runner().Check(c.Context(), p.network, p.attachment)
}

// Delete detaches the pod with one DEL for each of its networks, last first, and removes its namespace. For a Pod from
// [Pod.TryAttach], it only detaches that interface.
func (p *Pod) Delete() {
	n, c := p.node, p.node.cluster
	c.Helper()
	step := "delete a pod of " + n.Name

	for _, attached := range slices.Backward(slices.Clone(n.pods)) {
		if p.includes(attached) {
			c.must(attached.del(), step)
		}
	}
	if p.secondary {
		return
	}

	c.must(os.Remove(p.netNSLink()), step)
	c.must(p.Remove(), step)
}

// includes reports whether the other's attachment ends with p.
func (p *Pod) includes(other *Pod) bool {
	if p.secondary {
		return other == p
	}
	return other.Namespace == p.Namespace
}

// del sends DEL. A runtime reads the pod network's conflist again for that, whereas Multus keeps the ADD's.
func (p *Pod) del() error {
	n, network := p.node, p.network
	n.cluster.Helper()
	if !p.secondary {
		network = n.conflist()
	}

	n.pods = slices.DeleteFunc(n.pods, func(other *Pod) bool { return other == p })
	return n.runner().Del(context.WithoutCancel(n.cluster.Context()), network, p.attachment)
}

// GC sends GC to the node's pod network and to each network that [Pod.TryAttach] has tried there, and returns the
// plugins' errors. It acts as a runtime that has lost track of some pods: they get no DEL, and all others are valid.
// The lost pods keep their namespaces, so that you can inspect them. A network before CNI 1.1.0 gets no GC.
func (n *Node) GC(lost ...*Pod) error {
	c := n.cluster
	c.Helper()
	n.pods = slices.DeleteFunc(n.pods, func(p *Pod) bool {
		return slices.ContainsFunc(lost, func(l *Pod) bool { return l.includes(p) })
	})

	networks := slices.Collect(maps.Values(n.networks))
	if len(n.conflists()) > 0 {
		networks = append(networks, n.conflist())
	}

	// With its cache, the runner would send DEL for the lost pods, and leave nothing for the plugins' GC.
	runner := n.machine.Runner(c, binDir, c.TempDir())
	var errs []error
	for _, network := range networks {
		errs = append(errs, runner.GC(c.Context(), network, n.attachmentsOf(network.Name)))
	}
	return errors.Join(errs...)
}

func (n *Node) attachmentsOf(network string) (all []cni.Attachment) {
	for _, p := range n.pods {
		if p.network.Name == network {
			all = append(all, cni.Attachment{ContainerID: p.attachment.ContainerID, IfName: p.attachment.IfName})
		}
	}
	return all
}

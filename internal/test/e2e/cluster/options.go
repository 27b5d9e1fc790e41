package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"regexp"
	"slices"
	"time"
)

// These are the supported lines of containerd.
const (
	Containerd24 = "2.4" // calls STATUS; CNI specification up to 1.1.0
	Containerd16 = "1.6" // never calls STATUS; CNI specification up to 1.0.0
)

// These are the supported modes of kube-proxy.
const (
	ProxyNFTables = "nftables"
	ProxyIPTables = "iptables"
)

// PauseImage is on every node: a program that waits for a signal.
const PauseImage = "localhost/pause:1"

const (
	// defaultDir is on a persistent disk that is large enough for images; /tmp may be a
	// tmpfs, which overlayfs does not support for upper directories.
	defaultDir = "/var/tmp/cnikit-e2e"
	// maxNodes is the number of nodes for which the underlay has addresses.
	maxNodes = 80
	// defaultGrace is short, for tests that wait for it.
	defaultGrace = 10 * time.Second
)

// Binaries returns the paths of the components' executables. Names are relative paths like
// "kube/kubelet", "containerd-2.4/ctr", "cni/bridge", "trace" and "pause". An
// implementation must be safe for concurrent use, such as *binaries.Set.
type Binaries interface {
	Path(name string) string
}

// Options describe the cluster to start.
type Options struct {
	Binaries Binaries      // required
	Nodes    []NodeOptions // at least one, except with APIOnly
	// APIOnly starts only etcd and the API server.
	APIOnly bool
	// Proxy is the mode of kube-proxy: ProxyNFTables or ProxyIPTables. By default,
	// kube-proxy does not run, and addresses of Services are not reachable.
	Proxy string
	// DNS runs CoreDNS as the DNS of the pods. It needs kube-proxy. Like all pods, its pods
	// wait for a pod network.
	DNS bool
	// DualStack gives the machines IPv6 addresses on the underlay, too.
	DualStack bool
	// NodeGrace is the time for which a Node stays Ready without a heartbeat. Default: 10
	// s. On a busy machine a kubelet may be silent for longer.
	NodeGrace time.Duration
	// SuiteImages adds the images for the network cases of Kubernetes' own end-to-end suite
	// to every node, under the names that the suite uses.
	SuiteImages bool
	// Images are tar files with images that every node gets, besides [PauseImage].
	Images []string
	// Plugins are names of CNI plugins whose calls are recorded, in addition to the plugins
	// of the SDK and the reference plugins. A plugin with another name works without being
	// recorded.
	Plugins []string
	// Log gets a line per step; nil discards them.
	Log io.Writer
	// Dir contains a directory per running cluster. It must be absolute and on a file
	// system that supports overlayfs. Default: /var/tmp/cnikit-e2e.
	Dir string
}

// NodeOptions describe one node.
type NodeOptions struct {
	Name       string // a DNS label
	Containerd string // Containerd24 (the default) or Containerd16

	// Minimal is a node without systemd and without the package of the reference plugins, as far as a
	// CNI notices: /run is not a shared mount, and the plugin loopback is missing.
	Minimal bool

	// KindSysctls boots the node with a strict reverse path filter, and with bridges that bypass netfilter, as in kind.
	KindSysctls bool

	// LateProxy holds kube-proxy back after each boot, until [Node.StartProxy]. In most clusters it is a
	// pod, and so starts after the kubelet.
	LateProxy bool
}

// withDefaults returns a copy with the defaults.
func (o Options) withDefaults() Options {
	o.Log = cmp.Or(o.Log, io.Discard)
	o.NodeGrace = cmp.Or(o.NodeGrace, defaultGrace)
	o.Dir = cmp.Or(o.Dir, defaultDir)
	o.Nodes = slices.Clone(o.Nodes)
	for i, n := range o.Nodes {
		o.Nodes[i].Containerd = cmp.Or(n.Containerd, Containerd24)
	}
	return o
}

func (o Options) check() error {
	switch {
	case o.Binaries == nil:
		return errors.New("options of cluster: Binaries must specify where the components are, see package binaries")
	case (len(o.Nodes) == 0) != o.APIOnly || len(o.Nodes) > maxNodes:
		return fmt.Errorf("options of cluster: Nodes has %d entries, want 1 to %d, or 0 with APIOnly", len(o.Nodes), maxNodes)
	case !slices.Contains([]string{"", ProxyNFTables, ProxyIPTables}, o.Proxy):
		return fmt.Errorf("options of cluster: Proxy is %q, want %q, %q or nothing", o.Proxy, ProxyNFTables, ProxyIPTables)
	case o.DNS && o.Proxy == "":
		return errors.New("options of cluster: DNS needs kube-proxy: pods ask it at the address of a Service; set Proxy")
	case !filepath.IsAbs(o.Dir):
		return fmt.Errorf("options of cluster: Dir %q is not absolute", o.Dir)
	}
	label, seen := regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?$`), map[string]bool{}
	for _, n := range o.Nodes {
		switch {
		case !label.MatchString(n.Name):
			return fmt.Errorf("options of cluster: node name %q is not a DNS label of at most 40 characters", n.Name)
		case n.Containerd != Containerd24 && n.Containerd != Containerd16:
			return fmt.Errorf("options of cluster: node %s wants containerd %q, there are %q and %q",
				n.Name, n.Containerd, Containerd24, Containerd16)
		case seen[n.Name]:
			return fmt.Errorf("options of cluster: two nodes are called %q", n.Name)
		}
		seen[n.Name] = true
	}
	return nil
}

// Package doctor diagnoses the host. A [Doctor] runs the checks of the check command and prints their results, and a
// running agent repeats those of the [Firewall].
package doctor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/pods"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/agent/internal/web"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// A Doctor runs checks and prints a line for each cause.
type Doctor struct {
	Report
	Files             conflist.Settings
	Flannel           flannel.Config
	Out               io.Writer
	ProcSys, HostRoot string

	// OfAgent has the findings of the running agent, so that a result can name the same level as its status.
	OfAgent reconcile.Findings

	observed *flannelState // nil: not read yet
}

// Permissions checks capabilities and directories, and reports whether this process may configure the network.
func (d *Doctor) Permissions() bool {
	unprivileged := text.Findings(codes.PermissionDenied, "", host.CheckPrivileges())
	d.Check("rights", "can configure the network and write its files", slices.Concat(unprivileged, d.directories())...)
	return unprivileged == nil
}

// directories returns a finding for each directory that the agent can neither write nor create.
func (d *Doctor) directories() (found reconcile.Findings) {
	statusDir, _ := filepath.Split(d.Files.StatusFile)
	for _, one := range []struct{ flag, dir string }{
		{"conf-dir", d.Files.Dir}, {"bin-dir", d.Files.BinDir}, {"data-dir", d.Files.DataDir}, {"status-file", statusDir},
	} {
		dir := one.dir
		if dir == "" {
			continue
		}

		for errors.Is(host.Writable(dir), fs.ErrNotExist) {
			dir = filepath.Dir(dir)
		}
		if err := host.Writable(dir + "/"); err != nil {
			found = append(found, reconcile.Finding{
				Code: codes.PermissionDenied, Subject: dir, Message: fmt.Sprintf("-%s: cannot write to %s: %v", one.flag, dir, err),
				Fix: "make it a writable directory, or choose another one",
			})
		}
	}
	return found
}

// Nodes prints the local node and the topology's problems. faults are the source's errors.
func (d *Doctor) Nodes(ctx context.Context, own string, t overlay.Topology, faults reconcile.Findings) {
	if !d.Files.Secondary {
		d.observeFlannel(ctx, t)
	}

	var good string
	var others reconcile.Findings
	for _, p := range t.Problems {
		if p.Node == own {
			faults = append(faults, status.ProblemFinding(p))
		} else {
			others = append(others, status.ProblemFinding(p))
		}
	}

	if t.Self != nil {
		pods := ""
		if len(t.Self.PodCIDRs) > 0 {
			pods = " with pods in " + text.Cell(t.Self.PodCIDRs)
		}
		good = fmt.Sprintf("%s at %v%s; peers: %d", t.Self.Name, t.Self.Underlay, pods, len(t.Peers))
	}
	d.Check("nodes", good, faults...)

	if t.Self != nil && t.Self.Public.IsValid() {
		d.Notef("nodes", codes.BehindNAT,
			"this host does not have the node's address %v, so NAT must translate it to %v and back",
			t.Self.Public, t.Self.Underlay)
	}
	if len(others) > 0 {
		first := others[0]
		first.Message = fmt.Sprintf("problems with other nodes: %d, such as %s", len(others), first.Message)
		d.Note("nodes", first)
	}
}

// Routes prints the backend's findings. It leaves flannel's routes to [Doctor.Migration], which has their fix.
func (d *Doctor) Routes(found reconcile.Findings) {
	good := "no other program's routes or filters divert pod traffic"
	if slices.ContainsFunc(found, d.ofFlannel) {
		good = ""
	}
	d.Check("routes", good, found...)
}

// Host checks the runtime, the plugins, the mounts, and the remains of other networks. For a secondary agent, it
// checks only that the runtime uses the directory of the plugins.
func (d *Doctor) Host() {
	d.checkRuntime()
	if d.Files.Secondary {
		return
	}

	d.checkPlugins()
	d.checkNetNSMount()
	d.checkLeftovers()
	d.checkLinkMarks()
}

func (d *Doctor) checkPlugins() {
	files := d.Files
	d.Fail("plugins", files.PluginFindings()...)
	d.Fail("plugins", text.Findings(codes.PluginMissing, files.From, files.CheckExecutables())...)
	d.Fail("plugins", files.Invalid(files.BadTemplate)...)
	if host.FindRuntime(d.HostRoot).File == "" { // otherwise checkRuntime has covered it
		d.Fail("plugins", files.MissingLoopback()...)
	}

	// The kernel modules for hostPort are optional, whereas a missing plugin is a broken installation.
	if err := files.IgnoredPorts(); errors.Is(err, conflist.ErrPluginsUnseen) || errors.Is(err, errors.ErrUnsupported) {
		d.Note("plugins", conflist.PortFindings(err)...)
	} else {
		d.Fail("plugins", conflist.PortFindings(err)...)
	}
}

// checkNetNSMount notes if /var/run/netns lacks mount propagation. A container then sees only the namespaces that are
// older than itself. It does not keep them alive: the kernel detaches all copies of a mount when the runtime removes
// its file.
func (d *Doctor) checkNetNSMount() {
	const dir = "/var/run/netns"
	if m := host.MountOf(dir); m.Kind != "" && !m.Propagates {
		d.Note("mounts", reconcile.Finding{
			Code: codes.PrivateNetNSMount, Subject: dir,
			Message: dir + " is not on a shared mount, so an agent in a container cannot see the network namespaces of pods " +
				"that start after it: GC and CHECK skip those pods, and MTU changes do not reach them",
			Fix: "run mount --make-rshared /run on each node, and mount the directory with the propagation HostToContainer " +
				"(with cnikit's chart or manifests: the Helm value or Kustomize component namespaces)",
		})
	}
}

// checkLeftovers looks for the configuration files and interfaces of other CNIs.
func (d *Doctor) checkLeftovers() {
	d.Check("other CNIs", "no other CNI configuration takes precedence over "+d.Files.Name, d.Files.Precedence()...)
	owners := map[string]string{
		"vxlan.calico": "Calico", "vxlan-v6.calico": "Calico",
		"cilium_host": "Cilium", "cilium_vxlan": "Cilium", "cilium_geneve": "Cilium", "weave": "Weave Net",
		"kube-bridge": "kube-router", "antrea-gw0": "Antrea", "ovn-k8s-mp0": "OVN-Kubernetes", "ovn0": "Kube-OVN",
	}

	links, _ := host.Links() // Permissions reports the cause
	for _, link := range links {
		if owner := owners[link.Name]; owner != "" && link.Name != d.Files.Bridge && link.Name != d.Files.Device {
			d.Note("other CNIs", reconcile.Finding{
				Code: codes.OtherCNI, Subject: link.Name,
				Message: fmt.Sprintf("%s is an interface of %s, whose routes and rules may remain too", link.Name, owner),
				Fix:     "uninstall it, then drain and reboot each node; see " + flannel.Page,
			})
		}
	}
}

// checkLinkMarks notes the limits of a plugin that is not known to mark its links.
func (d *Doctor) checkLinkMarks() {
	first := d.Files.First()
	links, _ := host.Links() // the permission check reports the cause
	if d.Files.IsBridgeOrPTP(first.Type) || host.CountPods(d.Files.Network, links) > 0 {
		return
	}

	d.Notef("plugins", codes.UnmarkedLinks,
		"the agent does not repair what %s has set up, "+
			"and changes the pods' MTU only if that plugin sets an owner alias on their links%s",
		first.Type, pods.MissingNoticesHint(d.Files))
}

// Peers looks for firewalls and low path MTUs between the nodes, and returns the nodes that it has pinged. agent is
// the report of the running agent, or zero.
func (d *Doctor) Peers(ctx context.Context, t overlay.Topology, backend overlay.Description,
	agent status.Report,
) []overlay.Peer {
	sample := slices.DeleteFunc(slices.Clone(t.Peers), func(peer overlay.Peer) bool {
		return t.Self == nil || !probe.ShareFamily(*t.Self, peer)
	})
	sample = sample[:min(len(sample), probe.MostPeers)]
	if len(sample) == 0 {
		return nil
	}

	if !agent.Ready {
		d.Notef("peers", codes.CheckSkipped,
			"are not pinged, so a firewall that drops %s would go unnoticed; run this again when the agent is ready",
			probe.Packets(backend))
		return nil
	}
	if d.observed != nil && d.observed.Leading > 0 {
		d.Notef("peers", codes.CheckSkipped, "are not pinged, because the packets would take flannel's routes")
		return nil
	}
	if err := probe.MayPing(); err != nil {
		d.Notef("peers", codes.CheckSkipped, "are not pinged: %v; run this with the capability NET_RAW", err)
		return nil
	}

	blocked, down := probe.Silent(ctx, *t.Self, sample)
	if ctx.Err() != nil {
		return nil
	}

	fault := func(code string, peers []overlay.Peer, symptom, other string) reconcile.Findings {
		if len(peers) == 0 {
			return nil
		}
		return reconcile.Findings{{
			Code: code, Subject: peers[0].Name,
			Message: fmt.Sprintf("%d of %d pinged nodes %s, such as %q", len(peers), len(sample), symptom, peers[0].Name),
			Fix: fmt.Sprintf("allow %s in your firewalls, and check that %s",
				probe.Traffic(*t.Self, peers[0], backend), other),
		}}
	}

	unanswered := fault(codes.PeerUnreachable, down, "do not answer at all", "the node is up")
	if len(down) < len(sample) { // not a fault of this host
		d.Note("peers", unanswered...)
	}
	good := fmt.Sprintf("%d of %d pinged nodes answer over the pod network", len(sample)-len(down), len(sample))
	underlayOnly := fault(codes.TunnelBlocked, blocked, "answer only on the underlay", "its agent is ready")
	d.Check("peers", good, append(underlayOnly, unanswered...)...)

	silent := slices.Concat(blocked, down)
	answering := slices.DeleteFunc(slices.Clone(sample), func(peer overlay.Peer) bool {
		return slices.ContainsFunc(silent, func(other overlay.Peer) bool { return other.Name == peer.Name })
	})
	d.checkPathMTU(ctx, *t.Self, answering, agent.MTU)
	return sample
}

// checkPathMTU checks that the paths to peers carry packets as large as the pod MTU.
func (d *Doctor) checkPathMTU(ctx context.Context, self overlay.Peer, peers []overlay.Peer, mtu int) {
	if len(peers) == 0 || mtu == 0 {
		return
	}

	switch narrow := probe.Narrow(ctx, self, peers, mtu); {
	case ctx.Err() != nil:
	case len(narrow) == 0:
		d.OK("path MTU", fmt.Sprintf("packets of %d bytes pass to the nodes that answer", mtu))
	case narrow[0].Bytes == 0:
		d.Notef("path MTU", codes.CheckSkipped, "is not known, because too many pings to %q are lost", narrow[0].Node)
	default:
		w := narrow[0]
		fix := fmt.Sprintf("raise the MTU of the network between the nodes by %d", mtu-w.Bytes)
		if w.Bytes >= hostnet.MinIPv6MTU { // the backends refuse less
			fix = fmt.Sprintf("run all agents with -mtu=%d (Helm value mtu), or %s", w.Bytes, fix)
		}
		d.Fail("path MTU", reconcile.Finding{
			Code: codes.NarrowPath, Subject: w.Node, Fix: fix,
			Message: fmt.Sprintf("pods have an MTU of %d, but packets above %d bytes are lost between this node and %q",
				mtu, w.Bytes, w.Node),
		})
	}
}

// Agent prints the findings of the running agent, and the peers that only its own probes have found unreachable.
func (d *Doctor) Agent(v status.Overview, pinged []overlay.Peer) {
	d.OfAgent = v.All()
	faults := v.All()
	for _, p := range v.Problems {
		wasPinged := slices.ContainsFunc(pinged, func(peer overlay.Peer) bool { return peer.Name == p.Node })
		if p.Kind == probe.Unreachable && !wasPinged {
			faults = append(faults, reconcile.Finding{Code: codes.PeerUnreachable, Subject: p.Node, Message: p.Message})
		}
	}

	printed := len(d.Results)
	d.Check("agent", "is ready: "+v.Build, faults...)
	if d.Files.Secondary && len(d.Results) == printed {
		d.OK("agent", "runs, and reports no fault besides those above: "+v.Build)
	}
}

// Port reports a fault if another program listens on the -http port.
func (d *Doctor) Port(address string) {
	if address == "" {
		return
	}
	if listener, err := net.Listen("tcp", address); err == nil {
		_ = listener.Close()
	} else if errors.Is(err, syscall.EADDRINUSE) {
		d.Fail("agent", web.BusyPort(address))
	}
}

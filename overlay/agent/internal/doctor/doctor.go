// Package doctor has the checks of the command check, and prints their results.
package doctor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// A Doctor runs checks and prints a line for each cause.
type Doctor struct {
	Files             conflist.Settings
	Flannel           flannel.Config
	Out               io.Writer
	ProcSys, HostRoot string
	Faults            int // printed so far

	said, harmless []string
	seen           *sighting // nil before the look for flannel
}

// Say prints a line, unless an earlier line had the same cause.
func (d *Doctor) Say(level, topic, line string) bool {
	if slices.ContainsFunc(d.said, func(earlier string) bool { return strings.Contains(line, earlier) }) {
		return false
	}
	if level != "ok" {
		d.said = append(d.said, line)
	}
	fmt.Fprintf(d.Out, "%-4s  %-10s  %s\n", level, topic, text.OneLine(strings.ReplaceAll(line, "\n", "; ")))
	return true
}

// Note prints a fact that may matter.
func (d *Doctor) Note(topic, format string, args ...any) {
	d.Say("note", topic, fmt.Sprintf(format, args...))
}

// Notes prints lines as notes. [Doctor.Judge] no longer counts these lines as faults.
func (d *Doctor) Notes(topic string, lines []string) {
	d.harmless = append(d.harmless, lines...)
	for _, line := range lines {
		d.Say("note", topic, line)
	}
}

// Judge prints the faults that are not empty, or else the text for a good result, if any.
func (d *Doctor) Judge(topic, good string, faults ...string) {
	for _, line := range faults {
		if line == "" || slices.Contains(d.harmless, line) {
			continue
		}
		if d.seen != nil && d.seen.Explains(line) { // the topic flannel has the way out
			if topic == "routes" {
				good = ""
			}
			continue
		}
		if good = ""; d.Say("FAIL", topic, line) {
			d.Faults++
		}
	}
	if good != "" {
		d.Say("ok", topic, good)
	}
}

// Rights checks capabilities and directories, and reports whether this process may configure the network.
func (d *Doctor) Rights() bool {
	unprivileged := host.CheckPrivileges()
	d.Judge("rights", "may configure the network and write its files", text.Causes(unprivileged, d.directories())...)
	return unprivileged == nil
}

// directories returns an error for each directory that the agent can neither write nor create.
func (d *Doctor) directories() (all error) {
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
			all = errors.Join(all, fmt.Errorf("-%s: cannot write to %s: %w; make it a writable directory, or name another one",
				one.flag, dir, err))
		}
	}
	return all
}

// Kernel checks that the kernel has the kinds of links for pods, and VXLAN for a backend with such a device.
func (d *Doctor) Kernel(deviceKind string) {
	kinds := []string{"veth"}
	if d.Files.UsedBridge() != "" {
		kinds = []string{"bridge", "veth"}
	}
	if deviceKind == "vxlan" { // a backend reports other kinds as obstacles
		kinds = append(kinds, deviceKind)
	}
	var faults []string
	for _, kind := range kinds {
		if err := netif.CheckKind(kind); err != nil {
			faults = append(faults, fmt.Sprintf("cannot create a %s interface: %v; "+
				"run modprobe %[1]s, or install the extra modules of this kernel", kind, err))
		}
	}
	d.Judge("kernel", "has "+strings.Join(kinds, ", "), faults...)
}

// Nodes prints the own node and the problems. faults are the errors of the source.
func (d *Doctor) Nodes(own string, t overlay.Topology, faults []string, failure error) {
	d.lookForFlannel(t)
	var good string
	var others []string
	for _, p := range t.Problems {
		if p.Node == own {
			faults = append(faults, p.Message)
		} else {
			others = append(others, p.Message)
		}
	}
	if t.Self != nil {
		good = fmt.Sprintf("%s at %v with pods in %s; peers: %d",
			t.Self.Name, t.Self.Underlay, text.Cell(t.Self.PodCIDRs), len(t.Peers))
	}
	d.Judge("nodes", good, append(faults, text.Causes(failure)...)...)
	if t.Self != nil && t.Self.Public.IsValid() {
		d.Note("nodes", "this host does not have the node's address %v, so NAT must translate it to %v and back",
			t.Self.Public, t.Self.Underlay)
	}
	if len(others) > 0 {
		d.Note("nodes", "problems with other nodes: %d, such as %s", len(others), others[0])
	}
}

// Sysctls checks that the planned changes of sysctls are possible. The keys of a target whose name ends in "sysctls"
// are paths below /proc/sys.
func (d *Doctor) Sysctls(plan reconcile.Plan) {
	var good string
	var faults []string
	for _, t := range plan.Targets {
		if !strings.HasSuffix(t.Name, "sysctls") {
			continue
		}
		good = "forwarding is on, or the agent can switch it on"
		for _, c := range t.Changes {
			ofNewDevice := c.Op == reconcile.Create && d.Files.Device != "" && strings.Contains(c.Key, d.Files.Device)
			if ofNewDevice {
				continue
			}
			if err := host.Writable(filepath.Join(d.ProcSys, c.Key)); err != nil {
				faults = append(faults,
					fmt.Sprintf("cannot set %s: %v; set it on the host, or mount /proc/sys/net as cnikit.yaml does", c.Text, err))
			}
		}
	}
	d.Judge("sysctls", good, faults...)
}

// Host checks the runtime, the plugins, the mounts, and the remains of other networks.
func (d *Doctor) Host() {
	d.runtime()
	d.plugins()
	d.namespaces()
	d.leftovers()
	d.flannel()
}

func (d *Doctor) runtime() {
	c := host.FindRuntime(d.HostRoot)
	if c.File == "" {
		d.Note("runtime", "its directories are not checked, because %s lacks a configuration of containerd or CRI-O; "+
			"run this on the host, or give -host-root", d.HostRoot)
		return
	}
	if c.Doubt != nil {
		d.Note("runtime", "its directories are not checked, because they are uncertain: %v", c.Doubt)
		return
	}
	differs := func(flag, ours string, theirs []string) string {
		if ours == "" ||
			slices.ContainsFunc(theirs, func(dir string) bool { return host.SameFile(filepath.Join(d.HostRoot, dir), ours) }) {
			return ""
		}
		return fmt.Sprintf("%s=%s: the runtime uses %s (%s); put that into the flag, or into hostPath of the volume",
			flag, ours, text.Cell(theirs), c.File)
	}
	d.Judge("runtime", fmt.Sprintf("uses %s and %s (%s)", text.Cell(c.ConfDirs), text.Cell(c.BinDirs), c.File),
		differs("-conf-dir", d.Files.Dir, c.ConfDirs), differs("-bin-dir", d.Files.BinDir, c.BinDirs))
	switch {
	case !c.RunsLoopback || host.HasPlugin(d.HostRoot, c.BinDirs, conflist.LoopbackType):
	case d.Files.Installed(d.HostRoot, c.BinDirs):
		d.Judge("runtime", "", text.Causes(d.Files.LacksLoopback(c.BinDirs))...)
	default: // before the installation
		d.Note("runtime", "%v", d.Files.LacksLoopback(c.BinDirs))
	}
}

func (d *Doctor) plugins() {
	files := d.Files
	d.Judge("plugins", "", append(files.MissingPlugins(), text.Causes(files.CheckExecutables(), files.BadTemplate)...)...)
	if host.FindRuntime(d.HostRoot).File == "" { // otherwise the check of the runtime has the result
		d.Judge("plugins", "", text.Causes(files.MissingLoopback())...)
	}
	// The kernel modules for hostPort are optional, whereas a missing plugin is a broken installation.
	if err := files.IgnoredPorts(); errors.Is(err, conflist.ErrPluginsUnseen) || errors.Is(err, errors.ErrUnsupported) {
		d.Notes("plugins", text.Causes(err))
	} else {
		d.Judge("plugins", "", text.Causes(err)...)
	}
}

// namespaces notes a mount that does not receive later mounts. It shows the namespaces that are older than the
// container. It does not keep them alive: the kernel detaches the copies of a mount when the runtime removes its file.
func (d *Doctor) namespaces() {
	const dir = "/var/run/netns"
	if m := host.MountOf(dir); m.Kind != "" && !m.Propagates {
		d.Note("mounts",
			"%s is not on a shared mount, so an agent in a container sees only the namespaces of pods that are older than it: "+
				"GC and CHECK skip later pods, and these get a new MTU when the agent's pod restarts; "+
				"the component namespaces lifts the limit, after mount --make-rshared /run on each node", dir)
	}
}

func (d *Doctor) leftovers() {
	d.Judge("other CNIs", "no configuration comes before "+d.Files.Name, d.Files.Precedence()...)
	owners := map[string]string{
		"vxlan.calico": "Calico", "vxlan-v6.calico": "Calico",
		"cilium_host": "Cilium", "cilium_vxlan": "Cilium", "cilium_geneve": "Cilium", "weave": "Weave Net",
		"kube-bridge": "kube-router", "antrea-gw0": "Antrea", "ovn-k8s-mp0": "OVN-Kubernetes", "ovn0": "Kube-OVN",
	}
	links, _ := host.Links() // the check of the rights reports the cause
	for _, link := range links {
		if owner := owners[link.Name]; owner != "" && link.Name != d.Files.Bridge && link.Name != d.Files.Device {
			d.Note("other CNIs", "%s is an interface of %s, whose routes and rules may remain too; "+
				"uninstall it, then drain and reboot each node, see %s", link.Name, owner, flannel.Page)
		}
	}
}

// Peers looks for firewalls between the nodes, and returns the nodes that it has pinged. port is the port of the
// tunnel, or 0.
func (d *Doctor) Peers(ctx context.Context, t overlay.Topology, port int, ready bool) []overlay.Peer {
	sample := slices.DeleteFunc(slices.Clone(t.Peers), func(peer overlay.Peer) bool {
		return t.Self == nil || !probe.ShareFamily(*t.Self, peer)
	})
	if sample = sample[:min(len(sample), probe.MostPeers)]; len(sample) == 0 {
		return nil
	}
	if !ready {
		d.Note("peers", "are not pinged, so a firewall that drops %s is not found; run this again when the agent is ready",
			probe.Packets(port))
		return nil
	}
	if d.seen != nil && d.seen.Leading > 0 {
		d.Note("peers", "are not pinged, because the packets would take the routes of flannel")
		return nil
	}
	if err := probe.MayPing(); err != nil {
		d.Note("peers", "are not pinged: %v; run this with the capability NET_RAW", err)
		return nil
	}
	blocked, down := probe.Silent(ctx, *t.Self, sample)
	if ctx.Err() != nil {
		return nil
	}
	fault := func(peers []overlay.Peer, symptom, other string) string {
		if len(peers) == 0 {
			return ""
		}
		return fmt.Sprintf("%d of %d pinged nodes %s, such as %q; let firewalls pass %s, and see whether %s",
			len(peers), len(sample), symptom, peers[0].Name, probe.Traffic(*t.Self, peers[0], port), other)
	}
	unanswered := fault(down, "do not answer at all", "the node is up")
	if len(down) > 0 && len(down) < len(sample) { // not a fault of this host
		d.Note("peers", "%s", unanswered)
		unanswered = ""
	}
	d.Judge("peers", fmt.Sprintf("%d of %d pinged nodes answer on the path of pods", len(sample)-len(down), len(sample)),
		fault(blocked, "answer only on the underlay", "its agent is ready"), unanswered)
	return sample
}

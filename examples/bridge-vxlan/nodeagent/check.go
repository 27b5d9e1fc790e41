package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

func checkCommand() command {
	run, hostRoot := runCommand(), ""
	var flags *flag.FlagSet
	return command{
		name:  "check",
		usage: "[flags]",
		about: "look for faults of this host, before the installation or for a bug report",
		text: `
Checks rights, kernel, nodes, tunnel port, MTU, sysctls, routes, firewall, the directories
of the runtime, remains of other CNIs, and the running agent. If the agent is ready, it
pings up to 100 other nodes on the path of pods. It prints a line for each cause, with the
way out: FAIL breaks the network, note may matter. It does not change the host, but the
kernel may load modules. Paste the whole output into a bug report.` + inheritedFlags,
		inherits: true, checks: run.checks,
		flags: func(o *options, f *flag.FlagSet, env environment) {
			flags = f
			run.flags(o, f, env)
			f.StringVar(&hostRoot, "host-root", "/", "`directory` with the root of the host, for the configuration of the runtime")
		},
		run: func(ctx context.Context, o options, env environment) error {
			fmt.Fprintf(env.stdout, "%s, kernel %s\nflags: %s\n\n", o.build, readSetting("kernel/osrelease"), oneLine(givenFlags(flags)))
			d := &doctor{opts: o, out: env.stdout, procSys: cmp.Or(env.getenv("CNIKIT_PROC_SYS"), "/proc/sys"), hostRoot: hostRoot}
			if d.examine(ctx); d.faults > 0 {
				return findings(fmt.Sprintf("faults: %d", d.faults))
			}
			return nil
		},
	}
}

// givenFlags returns each flag of the arguments once, with its final value.
func givenFlags(flags *flag.FlagSet) string {
	var words []string
	flags.Visit(func(f *flag.Flag) {
		value := f.Value.String()
		if list, ok := f.Value.(*prefixes); ok {
			value = cell(*list)
		}
		words = append(words, "-"+f.Name+"="+value)
	})
	return strings.Join(words, " ")
}

// A doctor runs the checks and prints their results.
type doctor struct {
	opts              options
	out               io.Writer
	procSys, hostRoot string

	topology overlay.Topology // zero if this host cannot have a tunnel
	said     []string
	faults   int
}

// say prints a line, unless an earlier line had the same cause.
func (d *doctor) say(level, topic, text string) bool {
	if slices.ContainsFunc(d.said, func(earlier string) bool { return strings.Contains(text, earlier) }) {
		return false
	}
	if level != "ok" {
		d.said = append(d.said, text)
	}
	fmt.Fprintf(d.out, "%-4s  %-10s  %s\n", level, topic, oneLine(strings.ReplaceAll(text, "\n", "; ")))
	return true
}

func (d *doctor) note(topic, format string, args ...any) {
	d.say("note", topic, fmt.Sprintf(format, args...))
}

// judge prints the faults that are not empty, or else the text for a good result, if any.
func (d *doctor) judge(topic, good string, faults ...string) {
	for _, text := range faults {
		if text == "" {
			continue
		}
		if good = ""; d.say("FAIL", topic, text) {
			d.faults++
		}
	}
	if good != "" {
		d.say("ok", topic, good)
	}
}

// causes returns a line for each error, also for joined ones.
func causes(errs ...error) []string { return texts(flatten(errors.Join(errs...))) }

func (d *doctor) examine(ctx context.Context) {
	o := d.opts
	unprivileged := checkPrivileges()
	d.judge("rights", "may configure the network and write its files", causes(unprivileged, o.checkDirectories())...)
	if unprivileged == nil {
		d.kernel()
		d.network(ctx)
	}
	d.runtime()
	d.judge("plugins", "", append(o.missingPlugins(), causes(o.checkExecutables(), o.badTemplate)...)...)
	d.optionalPlugins()
	d.namespaces()
	d.leftovers()
	for _, ft := range o.features {
		if ft.check != nil {
			d.judge("options", "", causes(ft.check(ctx, o)...)...)
		}
	}
	d.runningAgent(ctx)
}

func (d *doctor) optionalPlugins() {
	if findRuntime(d.hostRoot).file == "" { // otherwise the check of the runtime has the result
		d.judge("plugins", "", causes(d.opts.missingLoopback())...)
	}
	if err := d.opts.ignoredPorts(); errors.Is(err, errPluginsUnseen) {
		d.note("plugins", "%v", err)
	} else {
		d.judge("plugins", "", causes(err)...)
	}
}

// readSetting returns a sysctl, or "" if it cannot be read.
func readSetting(key string) string {
	value, _ := os.ReadFile("/proc/sys/" + key)
	return strings.TrimSpace(string(value))
}

// checkDirectories returns an error for each directory that the agent can neither write nor create.
func (o options) checkDirectories() (all error) {
	statusDir, _ := filepath.Split(o.status)
	for _, d := range [][2]string{{"conf-dir", o.confDir}, {"bin-dir", o.binDir}, {"data-dir", o.dataDir}, {"status-file", statusDir}} {
		if d[1] == "" {
			continue
		}
		dir := d[1]
		for errors.Is(writable(dir), fs.ErrNotExist) {
			dir = filepath.Dir(dir)
		}
		if err := writable(dir + "/"); err != nil {
			all = errors.Join(all, fmt.Errorf("-%s: cannot write to %s: %w; make it a writable directory, or name another one", d[0], dir, err))
		}
	}
	return all
}

func (d *doctor) kernel() {
	var faults []string
	for _, kind := range []string{"bridge", "veth", "vxlan"} {
		if err := netif.CheckKind(kind); err != nil {
			faults = append(faults, fmt.Sprintf("cannot create a %s interface: %v; run modprobe %[1]s, or install the extra modules of this kernel", kind, err))
		}
	}
	d.judge("kernel", "has bridge, veth and vxlan", faults...)
}

// network runs the checks that need the desired state.
func (d *doctor) network(ctx context.Context) {
	a, err := newDryAgent(d.opts)
	if err != nil {
		d.judge("nodes", "", causes(err)...)
		return
	}
	defer a.backend.Close() //nolint:errcheck // nothing was written
	plan, err := a.plan(ctx)
	d.nodes(a, err)
	d.judge("tunnel", fmt.Sprintf("device %s, VNI %d and UDP port %d are available", d.opts.device, d.opts.vni, d.opts.port), causes(a.backend.Obstacles())...)
	if err != nil {
		d.note("nodes", "MTU, sysctls, routes and firewall are not checked without this node's record")
		return
	}
	if a.mtu != 0 { // otherwise the tunnel has the fault
		d.topology, _ = a.tracker.Topology()
		d.judge("pods", fmt.Sprintf("MTU %d, after %d bytes for the tunnel", a.mtu, a.backend.Overhead()), a.unfit)
	}
	if err := unobserved(plan); err != nil {
		d.judge("state", "", fmt.Sprintf("cannot be read: %v; for rules the kernel needs nf_tables", err))
	}
	d.tables(a)
	d.sysctls(plan)
	d.judge("routes", "foreign routes and filters do not divert packets of pods", a.backend.Warnings()...)
	d.judge("bridge", "", append(a.bridgeWarnings(), a.foreignGateways()...)...)
	d.firewall(a)
}

func (d *doctor) nodes(a *agent, failure error) {
	t, _ := a.tracker.Topology()
	faults, good := texts(a.trouble), ""
	var others []string
	for _, p := range t.Problems {
		if p.Node == d.opts.node {
			faults = append(faults, p.Message)
		} else {
			others = append(others, p.Message)
		}
	}
	if t.Self != nil {
		good = fmt.Sprintf("%s at %v with pods in %s; peers: %d", t.Self.Name, t.Self.Underlay, cell(t.Self.PodCIDRs), len(t.Peers))
	}
	d.judge("nodes", good, append(faults, causes(failure)...)...)
	if len(others) > 0 {
		d.note("nodes", "problems with other nodes: %d, such as %s", len(others), others[0])
	}
}

func (d *doctor) sysctls(plan reconcile.Plan) {
	var faults []string
	for _, t := range plan.Targets {
		for _, c := range t.Changes {
			if t.Name != "vxlan sysctls" || c.Op == reconcile.Create && strings.Contains(c.Key, d.opts.device) {
				continue
			}
			if err := writable(filepath.Join(d.procSys, c.Key)); err != nil {
				faults = append(faults, fmt.Sprintf("cannot set %s: %v; set it on the host, or mount /proc/sys/net as cnikit.yaml does", c.Text, err))
			}
		}
	}
	d.judge("sysctls", "forwarding is on, or the agent can switch it on", faults...)
	if readSetting("net/bridge/bridge-nf-call-iptables") != "1" {
		d.note("sysctls", "kube-proxy does not see packets between the pods of this node; run modprobe br_netfilter, and set net.bridge.bridge-nf-call-iptables=1")
	}
}

// foreignGateways returns a fault if a bridge of another program has the gateway of other pods.
func (a *agent) foreignGateways() []string {
	host, err := netif.Current()
	if err != nil {
		return causes(err)
	}
	defer host.Close()
	has, err := bridgeStore{a.opts.bridge, a.opts.network}.look(host)
	if err != nil || !has.foreign || a.wantedBridge == nil || len(a.wantedBridge.gateways) == 0 {
		return causes(err)
	}
	others := without(has.gateways, a.wantedBridge.gateways)
	if !slices.ContainsFunc(others, func(p netip.Prefix) bool { return p.Addr().Is4() }) {
		return nil
	}
	return []string{fmt.Sprintf("%s: has the addresses %s of another network; delete its pods and run ip link delete %[1]s, or use another -bridge", a.opts.bridge, cell(others))}
}

func (d *doctor) leftovers() {
	d.judge("other CNIs", "no configuration comes before "+d.opts.conflist, d.opts.precedence()...)
	owners := map[string]string{
		"flannel.1": "flannel", "flannel-v6.1": "flannel", "flannel-wg": "flannel", "vxlan.calico": "Calico", "vxlan-v6.calico": "Calico",
		"cilium_host": "Cilium", "cilium_vxlan": "Cilium", "cilium_geneve": "Cilium", "weave": "Weave Net", "kube-bridge": "kube-router",
		"antrea-gw0": "Antrea", "ovn-k8s-mp0": "OVN-Kubernetes", "ovn0": "Kube-OVN",
	}
	links, _ := hostLinks() // the check of the rights reports the cause
	for _, link := range links {
		if owner := owners[link.Name]; owner != "" && link.Name != d.opts.bridge && link.Name != d.opts.device {
			d.note("other CNIs", "%s is an interface of %s, whose routes and rules may remain too; uninstall it and reboot, or run ip link delete %[1]s", link.Name, owner)
		}
	}
}

func (d *doctor) httpPort() {
	if d.opts.httpAddress == "" {
		return
	}
	if listener, err := net.Listen("tcp", d.opts.httpAddress); err == nil {
		_ = listener.Close()
	} else if errors.Is(err, syscall.EADDRINUSE) {
		d.judge("agent", "", d.opts.busyPort())
	}
}

func (d *doctor) runningAgent(ctx context.Context) {
	v, err := d.opts.askAgent(ctx)
	pinged := d.peers(ctx, err == nil && v.Ready)
	if err != nil {
		d.note("agent", "does not answer, which is normal before the installation; otherwise see its log")
		d.httpPort()
		return
	}
	faults := append(v.faults(), v.Reason)
	for _, p := range v.Problems {
		if p.Kind == unreachable && !slices.ContainsFunc(pinged, func(peer overlay.Peer) bool { return peer.Name == p.Node }) {
			faults = append(faults, p.Message)
		}
	}
	d.judge("agent", "is ready: "+v.Build, faults...)
}

// peers looks for firewalls between the nodes, and returns the nodes that it has pinged.
func (d *doctor) peers(ctx context.Context, ready bool) []overlay.Peer {
	t := d.topology
	sample := slices.DeleteFunc(slices.Clone(t.Peers), func(peer overlay.Peer) bool { return t.Self == nil || !shareFamily(*t.Self, peer) })
	if sample = sample[:min(len(sample), mostProbed)]; len(sample) == 0 {
		return nil
	}
	if !ready {
		d.note("peers", "are not pinged, so a firewall that drops UDP port %d is not found; run this again when the agent is ready", d.opts.port)
		return nil
	}
	if err := mayPing(); err != nil {
		d.note("peers", "are not pinged: %v; run this with the capability NET_RAW", err)
		return nil
	}
	blocked, down := silentPeers(ctx, *t.Self, sample)
	if ctx.Err() != nil {
		return nil
	}
	fault := func(peers []overlay.Peer, symptom, other string) string {
		if len(peers) == 0 {
			return ""
		}
		return fmt.Sprintf("%d of %d pinged nodes %s, such as %q; let firewalls pass %s, and see whether %s",
			len(peers), len(sample), symptom, peers[0].Name, d.opts.probeTraffic(*t.Self, peers[0]), other)
	}
	unanswered := fault(down, "do not answer at all", "the node is up")
	if len(down) > 0 && len(down) < len(sample) { // not a fault of this host
		d.note("peers", "%s", unanswered)
		unanswered = ""
	}
	d.judge("peers", fmt.Sprintf("%d of %d pinged nodes answer on the path of pods", len(sample)-len(down), len(sample)),
		fault(blocked, "answer only on the underlay", "its agent is ready"), unanswered)
	return sample
}

func shareFamily(a, b overlay.Peer) bool {
	return slices.ContainsFunc(a.PodCIDRs, func(own netip.Prefix) bool {
		return slices.ContainsFunc(b.PodCIDRs, func(other netip.Prefix) bool { return isIPv6(own) == isIPv6(other) })
	})
}

// silentPeers returns the peers that do not answer on the path of pods. Blocked ones answer on the underlay.
func silentPeers(ctx context.Context, self overlay.Peer, peers []overlay.Peer) (blocked, down []overlay.Peer) {
	var p prober
	var probes sync.WaitGroup
	silent, up := make([]bool, len(peers)), make([]bool, len(peers))
	for i, peer := range peers {
		probes.Go(func() {
			silent[i] = p.firstSilent(ctx, self, peer).IsValid()
			up[i] = !silent[i] || p.answers(ctx, self.Underlay, peer.Underlay)
		})
	}
	probes.Wait()
	for i, peer := range peers {
		if !up[i] {
			down = append(down, peer)
		} else if silent[i] {
			blocked = append(blocked, peer)
		}
	}
	return blocked, down
}

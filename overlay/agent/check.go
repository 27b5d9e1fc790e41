package agent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"path"
	"slices"
	"syscall"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

func checkCommand(o *options) cli.Command {
	d := &doctor.Doctor{Out: o.stdout, ProcSys: cmp.Or(os.Getenv("CNIKIT_PROC_SYS"), "/proc/sys")}
	return o.inherit(cli.Command{
		Name:  "check",
		About: "look for faults of this host, before the installation or for a bug report",
		Text: `
Checks rights, kernel, nodes, tunnel port, MTU, sysctls, routes, firewall, the directories
of the runtime, remains of other CNIs, and the running agent. If the agent is ready, it
pings up to 100 other nodes on the path of pods. It prints a line for each cause, with the
way out: FAIL breaks the network, note may matter. It does not change the host, but the
kernel may load modules. Paste the whole output into a bug report.`,
		Run: func(ctx context.Context, f *cli.Flags) error {
			if err := o.configure(ctx, f, o.validateRun); err != nil {
				return err
			}
			fmt.Fprintf(o.stdout, "%s, kernel %s\nflags: %s\n\n",
				o.build, host.Setting("kernel/osrelease"), text.OneLine(f.String()))
			d.Files, d.Flannel = o.files, o.flannelConfig()
			if o.examine(ctx, d); d.Faults > 0 {
				return cli.Findings(fmt.Sprintf("faults: %d", d.Faults))
			}
			return nil
		},
	}, func(f *flag.FlagSet) {
		f.StringVar(&d.HostRoot, "host-root", "/",
			"`directory` with the root of the host, for the configuration of the runtime")
	})
}

func (o *options) examine(ctx context.Context, d *doctor.Doctor) {
	facts, _ := overlay.Describe(o.Backend)
	var topology overlay.Topology
	if d.Rights() {
		d.Kernel(facts.DeviceKind)
		topology = o.examineNetwork(ctx, d)
	}
	d.Host()
	o.examinePlugin(d)
	d.Notes("options", text.Causes(o.checkProbes()))
	for _, feature := range o.Features {
		if feature.Check != nil {
			d.Judge("options", "", text.Causes(feature.Check(ctx, o.Config))...)
		}
	}
	v, err := status.Ask(ctx, o.socket)
	var pinged []overlay.Peer
	if facts.TunnelAddresses {
		pinged = d.Peers(ctx, topology, probe.Port(facts), err == nil && v.Ready)
	} else if len(topology.Peers) > 0 {
		d.Note("peers", "are not pinged, because the backend %s does not give nodes addresses on the path of pods",
			o.Backend.Name())
	}
	if err != nil {
		d.Note("agent", "does not answer, which is normal before the installation; otherwise see its log")
		o.examinePort(d)
		return
	}
	d.Notes("agent", v.Advisories)
	faults := slices.Concat(v.Faults(), v.Blockers, []string{v.Reason})
	for _, p := range v.Problems {
		if p.Kind == probe.Unreachable &&
			!slices.ContainsFunc(pinged, func(peer overlay.Peer) bool { return peer.Name == p.Node }) {
			faults = append(faults, p.Message)
		}
	}
	d.Judge("agent", "is ready: "+v.Build, faults...)
}

// examineNetwork runs the checks that need the desired state. It returns the topology, unless this host cannot have a
// network.
func (o *options) examineNetwork(ctx context.Context, d *doctor.Doctor) (usable overlay.Topology) {
	a, err := newAgent(ctx, o, true)
	if err != nil {
		d.Judge("nodes", "", text.Causes(err)...)
		return usable
	}
	plan, err := a.plan(ctx)
	topology := a.wholeTopology()
	d.Nodes(o.Node, topology, text.Of(a.trouble), err)
	d.Judge("tunnel", available(a.facts), text.Causes(a.obstacles())...)
	if err != nil {
		d.Note("nodes", "MTU, sysctls, routes and firewall are not checked without this node's record")
		return usable
	}
	if a.mtu != 0 {
		usable = topology
		d.Judge("pods", fmt.Sprintf("MTU %d, after %d bytes for the tunnel", a.mtu, a.backend.Overhead()), a.unfit)
	} else { // unless the tunnel has the fault
		d.Judge("pods", "", a.unfit)
	}
	if err := unobserved(plan); err != nil {
		d.Judge("state", "", fmt.Sprintf("cannot be read: %v; for rules the kernel needs nf_tables", err))
	}
	d.Judge("kernel", "accepts the rules for masquerading and for the tunnel", text.Causes(a.backend.CheckKernel())...)
	d.Notes("kernel", text.Causes(rules.CheckKernel())) // a pod network works without the tables of the plugins
	d.Sysctls(withoutNewLinks(plan, o.Filter.Inside))
	if own, _ := overlay.Describe(o.Backend); own.Warnings != nil { // otherwise a running agent checks forwarding
		d.Judge("routes", "foreign routes and filters do not divert packets of pods", a.facts.Warnings()...)
	}
	if o.Source == nil { // hosts with a topology file have neither Services nor policies
		d.Notes("bridge", o.netfilterWarnings())
	}
	d.Notes("options", a.notes())
	faults := a.podWarnings()
	if o.files.UsedBridge() != "" {
		faults = append(faults, text.Causes(a.pods.Obstacles())...)
	}
	d.Judge("bridge", "", faults...)
	a.examineFirewall(d)
	return usable
}

// withoutNewLinks omits the sysctls of further devices of the backend, which do not exist before the devices do.
func withoutNewLinks(plan reconcile.Plan, links []string) reconcile.Plan {
	plan.Targets = slices.Clone(plan.Targets)
	for i, t := range plan.Targets {
		plan.Targets[i].Changes = slices.DeleteFunc(slices.Clone(t.Changes), func(c reconcile.Change) bool {
			return c.Op == reconcile.Create && slices.Contains(links, path.Base(path.Dir(c.Key)))
		})
	}
	return plan
}

// available names the resources of a tunnel, or returns "" if the backend does not check them.
func available(facts overlay.Description) string {
	switch p := facts.Packets; {
	case facts.Obstacles == nil:
		return ""
	case facts.Device != "" && p.VNI != 0:
		return fmt.Sprintf("device %s, VNI %d and UDP port %d are available", facts.Device, p.VNI, p.Port)
	case facts.Device != "" && p.Port != 0:
		return fmt.Sprintf("device %s and UDP port %d are available", facts.Device, p.Port)
	}
	return "the backend can work on this host"
}

// examineFirewall prints the obstacles and the counters.
func (a *agent) examineFirewall(d *doctor.Doctor) {
	found, err := a.firewalls()
	d.Judge("firewall", "is not known to drop packets of the tunnel or of pods", text.Causes(append(found, err)...)...)
	if a.facts.Packets.Port == 0 {
		return
	}
	if reason := a.backend.Tracked(); reason != "" {
		d.Note("firewall", "packets of the tunnel use entries of connection tracking, because %s", reason)
	}
	drops, err := a.backend.Drops()
	if err != nil {
		return // the line of the state has the cause
	}
	d.Judge("filter", "", text.Causes(strangers(drops))...)
	level := "ok"
	if drops.OfUnknownSources+drops.OfPods > 0 {
		level = "note"
	}
	d.Say(level, "filter", fmt.Sprintf("dropped packets to the tunnel: %d by the source filter, %d of pods",
		drops.OfUnknownSources, drops.OfPods))
}

// examinePlugin notes the limits of a plugin that is not known to mark its links.
func (o *options) examinePlugin(d *doctor.Doctor) {
	first := o.files.First()
	links, _ := host.Links() // the check of the rights reports the cause
	marked := slices.ContainsFunc(links, func(link netif.Link) bool {
		_, ours := host.Owner(o.Network, link)
		return ours
	})
	switch {
	case first.Ours() || marked:
	case first.Bridge != "":
		d.Note("plugins", "unless %s marks the links of its pods, the agent does not repair them or the bridge, "+
			"and cannot tie their addresses to them for NetworkPolicies", first.Type)
	default:
		d.Note("plugins", "unless %s marks the links of its pods, %s", first.Type, unmarked)
	}
}

func (o *options) examinePort(d *doctor.Doctor) {
	if o.httpAddress == "" {
		return
	}
	if listener, err := net.Listen("tcp", o.httpAddress); err == nil {
		_ = listener.Close()
	} else if errors.Is(err, syscall.EADDRINUSE) {
		d.Judge("agent", "", o.busyPort())
	}
}

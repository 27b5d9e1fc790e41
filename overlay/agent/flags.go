package agent

import (
	"cmp"
	"flag"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// These are the defaults of -http. They differ, because a node may have an agent of each kind.
const defaultHTTP, secondaryHTTP = "127.0.0.1:9655", "127.0.0.1:9656"

// The headings of the flag groups in the help.
const (
	nodesTitle      = "Nodes"
	podsTitle       = "Pods and their conflist"
	pluginsTitle    = "Plugins"
	underlayTitle   = "Paths between nodes"
	firewallTitle   = "Masquerading and firewall"
	monitoringTitle = "Status, monitoring and log"
	gcTitle         = "Forgotten pods"
	timingTitle     = "Timing"
)

// runFlags defines the flags of run.
func (o *options) runFlags(f *cli.Flags) {
	o.flags = f
	o.hasRunFlags = true

	f.Group(nodesTitle, o.sourceFlags, o.cacheFlag)
	f.Group(podsTitle, o.nameFlags, o.contentFlags, func(f *flag.FlagSet) {
		f.Lookup("conflist").Usage += "; replaces an existing file"
		f.Var((*cli.Number)(&o.MTU), "mtu", "pod MTU in `bytes` (default: derived from the underlay)")
	})
	f.Group(pluginsTitle, o.executablesFlag, func(f *flag.FlagSet) {
		cli.PathVar(f, &o.Executables.Dir, "bin-dir", o.Executables.Dir, "install and repair the plugins in this "+
			"`directory`, usually "+host.DefaultBinDir+"; empty: install them yourself")
		f.Var((*services)(&o.Serve), "serve", "comma-separated `services` for the plugins: ipam assigns IPs in the "+
			"agent, notices records each pod before its first packet; new pods then need the agent")
	})
	f.Group(underlayTitle, o.underlay.Flags, o.graceFlag, o.flannelFlag)
	f.Group(firewallTitle, o.firewallFlags)
	f.Group(monitoringTitle, o.monitoringFlags, o.socketFlag, o.logFlags)
	f.Group(gcTitle, o.gc.Flags)
	f.Group(timingTitle, o.timingFlags)

	for _, feature := range o.Features {
		f.ProgramGroup(cmp.Or(feature.Title, feature.Name, cli.OwnTitle), feature.Flags)
	}
}

func (o *options) sourceFlags(f *flag.FlagSet) {
	f.StringVar(&o.Node, "node", o.Node, "`name` of this node (default: $NODE_NAME)")
	f.Lookup("node").DefValue = "" // the help must not depend on the environment
	if o.Source == nil {
		cli.PathVar(f, &o.topology, "topology", o.topology, "`file` listing the nodes, unless another source is set")
	}
	f.Var((*cli.Interval)(&o.cache.MaxAge), "cache-max-age",
		"ignore a -cache-file older than this `duration` (default: any age)")
}

func (o *options) cacheFlag(f *flag.FlagSet) {
	cli.PathVar(f, &o.cache.Path, "cache-file", "", "`file` caching the nodes, to start while the source is down; "+
		"empty: none (default: .cnikit-topology-NETWORK in -data-dir)")
}

func (o *options) graceFlag(f *flag.FlagSet) {
	o.cache.Grace = 15 * time.Minute
	f.Var((*cli.Interval)(&o.cache.Grace), "tunnel-grace", "after the port or VNI changes, "+
		"assume for this `duration` that nodes which advertise neither still use the old values; needs -cache-file")
}

func (o *options) flannelFlag(f *flag.FlagSet) {
	f.Var(&o.flannel, "flannel", "`step` of a live migration: beside uses flannel's routes, bypass uses ours, remove "+
		"deletes flannel from the node; see "+flannel.Page)
}

// nameFlags defines the flags that select a conflist.
func (o *options) nameFlags(f *flag.FlagSet) {
	c := &o.Conflist
	f.StringVar(&c.Name, "conflist", c.Name, "file `name` in -conf-dir, ending in .conflist")
	cli.PathVar(f, &c.Dir, "conf-dir", c.Dir, "the runtime's conflist `directory`")
	f.StringVar(&o.Network, "network", o.Network, "network `name` in the conflist")
	f.StringVar(&c.Bridge, "bridge", c.Bridge, "`name` of the pods' bridge")
	if c.Template == nil {
		f.StringVar(&c.Plugin, "plugin", c.Plugin, "`kind` of plugin in the default conflist: bridge, "+
			"ptp (a route per pod), or auto; "+
			"auto picks bridge on a new node whose kernel has br_netfilter and nft_meta_bridge, "+
			"otherwise ptp; a node keeps its plugin, but leaves the bridge if it has neither br_netfilter nor pods; "+
			"with a -topology file, an existing bridge stays unless you pass this flag")
	}
}

// contentFlags defines the flags for the rest of the conflist's content.
func (o *options) contentFlags(f *flag.FlagSet) {
	if o.Conflist.Template == nil {
		f.BoolVar(&o.keepPlugin, "keep-plugin", true, "keep the plugin that this node's pods or conflist already use, "+
			"and apply -plugin only to new nodes; bridge and ptp pods on one node cannot reach each other")
	}
	cli.PathVar(f, &o.files.TemplateFile, "conflist-template", "",
		"template `file` that replaces the default conflist (see package cni/install); read at startup, may be absent")
	cli.PathVar(f, &o.DataDir, "data-dir", o.DataDir, "`directory` of the IP leases")
	f.BoolVar(&o.files.Bandwidth, "bandwidth", false, "chain cnikit-bandwidth, which applies the "+
		"kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth annotations of new pods")
	f.BoolVar(&o.files.DisableGC, "disable-gc", false,
		"tell runtimes not to send GC; "+
			"set it if two runtimes share the conflist, because they would free each other's pod IPs")
}

func (o *options) executablesFlag(f *flag.FlagSet) {
	cli.PathVar(f, &o.Executables.From, "executables", o.Executables.From,
		"`directory` to copy the plugins from (default: this program's directory)")
}

func (o *options) firewallFlags(f *flag.FlagSet) {
	c := &o.Filter
	f.BoolVar(&o.masquerade, "masquerade", o.masquerade,
		"masquerade pod traffic to destinations outside the cluster, including nodes")
	f.Var((*cli.Prefixes)(&c.KeepSource), "keep-source",
		"do not masquerade traffic to these comma-separated `prefixes`")
	f.BoolVar(&c.TranslateSources, "translate-sources", c.TranslateSources, "use this node's tunnel address as the "+
		"source (SNAT) when nodes and routed clients connect to remote pods; "+
		"always on with WireGuard, and by default with -flannel")
	f.BoolVar(&o.sourceFilter, "source-filter", o.sourceFilter, "accept tunnel packets only from other nodes")
	f.StringVar(&o.tracking, "track-tunnel", o.tracking,
		"`when` conntrack sees tunnel packets: always, never, or auto (while the host's firewall or NAT needs it)")
	f.BoolVar(&o.acceptForward, "accept-forward", o.acceptForward,
		"accept pod traffic in each FORWARD chain whose policy is drop; not for iptables-legacy")
}

func (o *options) monitoringFlags(f *flag.FlagSet) {
	cli.PathVar(f, &o.StatusFile, "status-file", o.StatusFile,
		"`file` under /run that reports the node's readiness; empty: none")
	f.StringVar(&o.httpAddress, "http", o.httpAddress,
		"`address` and port for /healthz, /readyz, /readyz/strict and /metrics, unauthenticated; empty: none")
	f.Var((*cli.Interval)(&o.probeEvery), "probe-interval",
		"`duration` between pings to a sample of the other nodes; needs CAP_NET_RAW (default: never)")
	f.Var((*cli.Number)(&o.probePeers), "probe-peers",
		"`number` of nodes to ping each time; up to the same number of unreachable nodes are also retried")
}

func (o *options) socketFlag(f *flag.FlagSet) {
	cli.PathVar(f, &o.socket, "socket", "",
		"`path` of the Unix socket for other commands and pprof; empty: none (default: -status-file plus .sock)")
}

func (o *options) logFlags(f *flag.FlagSet) {
	if o.Log != nil {
		return
	}
	f.StringVar(&o.logFormat, "log-format", o.logFormat, "log `format`: text or json")
	f.TextVar(&o.logLevel, "log-level", slog.LevelInfo,
		"log `level`: debug, info, warn or error; above debug, repeated lines are rate-limited")
}

func (o *options) timingFlags(f *flag.FlagSet) {
	o.engine.Resync = time.Minute
	o.engine.HoldFor = 10 * time.Second
	o.lockTimeout = 10 * time.Second

	f.Var((*cli.Interval)(&o.engine.Resync), "resync",
		"`duration` between full comparisons with the kernel, which catch silent changes; negative: never")
	f.Var((*cli.Interval)(&o.engine.HoldFor), "hold-deletes",
		"if most nodes disappear at once, keep their routes for this `duration`")
	f.Var((*cli.Interval)(&o.lockTimeout), "lock-timeout",
		"wait this `duration` for the network's previous agent to stop")
}

// services is the value of the flag -serve.
type services Services

var _ flag.Value = (*services)(nil)

// Set implements [flag.Value].
func (s *services) Set(list string) error {
	for _, name := range text.List(list) {
		switch name {
		case "ipam":
			s.IPAM = true
		case "notices":
			s.Notices = true
		default:
			return fmt.Errorf("%q is not a service; write ipam, notices, or both with a comma", name)
		}
	}
	return nil
}

// String implements [flag.Value].
func (s *services) String() string {
	var names []string
	if s.IPAM {
		names = append(names, "ipam")
	}
	if s.Notices {
		names = append(names, "notices")
	}
	return strings.Join(names, ",")
}

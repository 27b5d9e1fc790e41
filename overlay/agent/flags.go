package agent

import (
	"cmp"
	"flag"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

const defaultHTTP = "127.0.0.1:9655"

// The subjects of flags in the help.
const (
	nodesTitle      = "Nodes"
	podsTitle       = "Pods and their conflist"
	pluginsTitle    = "Plugins"
	underlayTitle   = "Paths between nodes"
	firewallTitle   = "Masquerading and firewall"
	monitoringTitle = "Status, monitoring and log"
	gcTitle         = "Forgotten pods"
	timingTitle     = "Timing"
	ownTitle        = "Flags"
)

// runFlags defines the flags of run.
func (o *options) runFlags(f *cli.Flags) {
	f.Group(nodesTitle, o.sourceFlags, o.cacheFlag)
	f.Group(podsTitle, o.nameFlags, o.contentFlags, func(f *flag.FlagSet) {
		f.Lookup("conflist").Usage += "; the agent replaces an existing file"
		if o.Conflist.Template == nil {
			f.BoolVar(&o.keepPlugin, "keep-plugin", false, "keep the plugin of this node's running pods or conflist, and "+
				"apply -plugin only to a new node; pods of bridge and ptp on one node cannot reach each other")
		}
		f.Var((*cli.Number)(&o.MTU), "mtu", "MTU of pods in `bytes` (default: derived from the underlay)")
	})
	f.Group(pluginsTitle, o.executablesFlag, func(f *flag.FlagSet) {
		f.StringVar(&o.Executables.Dir, "bin-dir", o.Executables.Dir, "install and repair the plugins in this "+
			"`directory`, usually "+host.DefaultBinDir+"; empty: other means install them")
		f.Var((*services)(&o.Serve), "serve", "`services` for the plugins, separated by commas: ipam assigns "+
			"addresses in the agent, notices records each pod before its first packet; new pods then need the agent")
	})
	f.Group(underlayTitle, o.underlay.Flags, o.graceFlag, o.flannelFlag)
	f.Group(firewallTitle, o.firewallFlags)
	f.Group(monitoringTitle, o.monitoringFlags, o.socketFlag, o.logFlags)
	f.Group(gcTitle, o.gc.Flags)
	f.Group(timingTitle, o.timingFlags)
	for _, feature := range o.Features {
		f.Group(cmp.Or(feature.Title, feature.Name, ownTitle), feature.Flags)
	}
}

func (o *options) sourceFlags(f *flag.FlagSet) {
	f.StringVar(&o.Node, "node", o.Node, "`name` of this node (default: the environment variable NODE_NAME)")
	f.Lookup("node").DefValue = "" // the help must not depend on the environment
	if o.Source == nil {
		f.StringVar(&o.topology, "topology", o.topology, "`file` that lists the nodes, unless they have another source")
	}
	f.Var((*cli.Interval)(&o.cache.MaxAge), "cache-max-age",
		"do not start from a -cache-file that is older than this `duration` (default: any age)")
}

func (o *options) cacheFlag(f *flag.FlagSet) {
	f.StringVar(&o.cache.Path, "cache-file", "", "`file` that stores the nodes for a start without their source; "+
		"empty: none (default: .cnikit-topology-NETWORK in -data-dir)")
}

func (o *options) graceFlag(f *flag.FlagSet) {
	o.cache.Grace = 15 * time.Minute
	f.Var((*cli.Interval)(&o.cache.Grace), "tunnel-grace", "after a change of the tunnel's port or VNI, assume for "+
		"this `duration` that nodes which do not advertise theirs still have the old ones; needs the -cache-file")
}

// nameFlags defines the flags that select a conflist.
func (o *options) nameFlags(f *flag.FlagSet) {
	c := &o.Conflist
	f.StringVar(&c.Name, "conflist", c.Name, "`name` of the conflist in -conf-dir, with the suffix .conflist")
	f.StringVar(&c.Dir, "conf-dir", c.Dir, "`directory` from which the runtime reads conflists")
	f.StringVar(&o.Network, "network", o.Network, "`name` of the network in the conflist")
	f.StringVar(&c.Bridge, "bridge", c.Bridge, "`name` of the bridge that joins the pods of this node")
	if c.Template == nil {
		f.StringVar(&c.Plugin, "plugin", c.Plugin, "`kind` of plugin in the default conflist: "+
			"bridge joins pods in a bridge, ptp routes to each pod; auto is -keep-plugin, with bridge for a new node "+
			"that has br_netfilter and ptp for one that lacks it")
	}
}

// contentFlags defines the flags for the rest of its content.
func (o *options) contentFlags(f *flag.FlagSet) {
	f.StringVar(&o.files.TemplateFile, "conflist-template", "", "`file` with a template that replaces the default "+
		"conflist, see package cni/install; it is read at the start, and may be absent")
	f.StringVar(&o.DataDir, "data-dir", o.DataDir, "`directory` of the address leases")
	f.BoolVar(&o.files.Bandwidth, "bandwidth", false, "chain cnikit-bandwidth, which limits new pods by their "+
		"annotations kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth")
	f.BoolVar(&o.files.DisableGC, "disable-gc", false, "tell runtimes not to send GC; set it if two runtimes share "+
		"the conflist, because each would free the addresses of the other's pods")
}

func (o *options) executablesFlag(f *flag.FlagSet) {
	f.StringVar(&o.Executables.From, "executables", o.Executables.From,
		"`directory` from which the plugins are copied (default: the directory of this program)")
}

func (o *options) firewallFlags(f *flag.FlagSet) {
	c := &o.Filter
	f.BoolVar(&o.masquerade, "masquerade", o.masquerade,
		"give packets from pods to destinations outside the cluster, including nodes, the address of this node")
	f.Var((*cli.Prefixes)(&c.KeepSource), "keep-source",
		"do not masquerade packets to these `prefixes`, separated by commas")
	f.BoolVar(&o.sourceFilter, "source-filter", o.sourceFilter, "accept packets of the tunnel only from other nodes")
	f.StringVar(&o.tracking, "track-tunnel", o.tracking, "`when` connection tracking sees the packets of the "+
		"tunnel: always, never, or auto while the host's firewall or NAT needs it")
	f.BoolVar(&c.AcceptForward, "accept-forward", c.AcceptForward, "add rules that accept the packets of this "+
		"node's pods to each FORWARD chain with the policy drop; not for iptables-legacy")
}

func (o *options) monitoringFlags(f *flag.FlagSet) {
	f.StringVar(&o.StatusFile, "status-file", o.StatusFile,
		"`file` below /run that shows whether the node is ready, and why not; empty: none")
	f.StringVar(&o.httpAddress, "http", defaultHTTP,
		"`address` and port for /healthz, /readyz, /readyz/strict and /metrics, without authentication; empty: none")
	f.Var((*cli.Interval)(&o.probeEvery), "probe-interval",
		"`duration` between pings to a sample of the other nodes; needs CAP_NET_RAW (default: never)")
	f.Var((*cli.Number)(&o.probePeers), "probe-peers",
		"`number` of nodes in a sample; as many unreachable nodes are tried again")
}

func (o *options) socketFlag(f *flag.FlagSet) {
	f.StringVar(&o.socket, "socket", "", "`path` of the agent's Unix socket for the other commands and for pprof; "+
		"empty: none (default: the -status-file with .sock appended)")
}

func (o *options) logFlags(f *flag.FlagSet) {
	if o.Log != nil {
		return
	}
	f.StringVar(&o.logFormat, "log-format", o.logFormat, "`format` of the log: text or json")
	f.TextVar(&o.logLevel, "log-level", slog.LevelInfo,
		"lowest `level` in the log: debug, info, warn or error; except with debug, repeated lines are limited")
}

func (o *options) timingFlags(f *flag.FlagSet) {
	o.engine.Resync, o.engine.HoldFor, o.lockTimeout = time.Minute, 10*time.Second, 10*time.Second
	f.Var((*cli.Interval)(&o.engine.Resync), "resync",
		"`duration` between full comparisons with the kernel, which find changes without an event; negative: never")
	f.Var((*cli.Interval)(&o.engine.HoldFor), "hold-deletes",
		"if most nodes disappear at once, keep their routes for this `duration`")
	f.Var((*cli.Interval)(&o.lockTimeout), "lock-timeout",
		"wait this `duration` for another agent of the network on this host to end")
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

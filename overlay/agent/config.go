package agent

import (
	"cmp"
	"context"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/echo"
	"github.com/cnikit/cnikit/overlay/filter"
)

// Config describes a node agent. Only Backend is required, unless the agent is Secondary.
//
// Its values are the defaults of the flags named in the comments, and errors refer to a value by its flag. A [Feature]
// receives the effective values, in which an empty path means that a flag has disabled that file or directory.
// Paths in a Config must be absolute; only those on the command line are resolved against the working directory.
type Config struct {
	Program string // name in messages and in the record of installed plugins; default: the name of the executable
	Version string // default: the version that the go command has recorded

	Node    string // -node: name of this node in the source; default: the environment variable NODE_NAME
	Network string // -network; default "cnikit". NETWORK in the default paths is this field, even if the flag is set
	MTU     int    // -mtu: upper limit for the pod MTU, in bytes; default: the MTU that the backend allows

	// Secondary makes an agent that runs beside the cluster's pod network, and leaves that network alone. It ignores
	// Pod CIDRs, writes no conflist, installs only Plugins, and neither forwards nor masquerades. Its failure never
	// makes the node NotReady. Network then defaults to Program, and -http to 127.0.0.1:9656. Backend may be nil, and
	// Conflist and Serve must be zero. A feature's Configure cannot change this field.
	Secondary bool

	// Backend writes the data path. The agent adds the rules of Filter, and closes a backend that is an [io.Closer]
	// when it ends.
	Backend overlay.Backend
	// Filter configures masquerading and the protection of the tunnel. The agent sets Network and adds to Inside.
	Filter filter.Config

	// Source returns the source of the nodes. That source reports its errors to onError, and nil when it works again;
	// the agent shows them in its status. An error from the source's Run stops the agent.
	// Default: package overlay/file on the file of -topology.
	Source func(onError func(error)) (overlay.Source, error)

	Conflist    Conflist
	Executables Executables
	Serve       Services // -serve

	// PodAnnotations are the keys of the annotations that the pod hooks get in server.Attachment, such as
	// "example.com/quota". The agent asks the runtime for them, and stores them with the record of each new pod, so
	// [Hooks].PodAdded also gets them after a restart. It needs no access to the API server for that.
	PodAnnotations []string

	// Plugins are linked into this program, so that one file is agent and plugins. The agent installs that file under
	// each of their names, and serves the plugin when it is executed by that name. If Executables.From has the file
	// PROGRAM-plugins, which must serve the same plugins with [cni.Builtin.Main], the agent installs that instead.
	//
	// For, in package examples/bridge-vxlan/plugins, returns the standard plugins under your program's name. To replace
	// one of them, set its entry. These names have a meaning:
	//
	//   - PROGRAM-bridge, -ptp, -portmap and -bandwidth replace the cnikit- plugins in the default conflist, so that
	//     your network leaves those files alone. The first two should have cnikit-ipam built in. A built-in IPAM
	//     plugin, whatever its name, needs neither a file nor an entry.
	//   - PROGRAM-portmap-bridge and -portmap-ptp must each be a [cni.Chain] of that main plugin and PROGRAM-portmap.
	//     They replace the two entries in the default conflist if no plugin runs between them, which saves each pod a
	//     process. Both handlers then get the same configuration.
	//   - PROGRAM-notices follows the main plugin, even a template's, if notices are needed and no plugin sends them.
	//     The first two send them before the pod's link is up, if they have the delegate cnikit-notices built in, as
	//     those of For do. The agent finds that out by calling their STATUS.
	//   - Any name that ends in -loopback also becomes the node's loopback, as a copy that can outlive your network.
	//
	// A plugin with another name is installed, but runs only if [Conflist].Chain or a template names it.
	Plugins cni.Builtin

	DataDir    string // -data-dir: for leases and the stored topology; default /var/lib/cni/networks
	StatusFile string // -status-file: below /run; default /run/NETWORK/status.json

	// Sandboxes returns the container runtime's pod sandboxes by ID, with true for the running ones, so that GC finds
	// the forgotten ones. Default: the runtime's CNI result cache serves as the list. See package cri.
	Sandboxes func(context.Context) (map[string]bool, error)

	Features []Feature
	Commands []Command    // each replaces any standard or feature command of the same name
	Log      *slog.Logger // default: standard error, with -log-format and -log-level
}

// Conflist describes the network configuration list that the agent keeps for the runtime.
type Conflist struct {
	Dir  string // -conf-dir; default /etc/cni/net.d
	Name string // -conflist; default 10-NETWORK.conflist

	// Plugin is -plugin: "bridge" for cnikit-bridge, or "ptp" for cnikit-ptp, each with cnikit-ipam and cnikit-portmap.
	// A template replaces this choice. Pods of the two cannot reach each other on one node, so a node that already has
	// the other plugin keeps it, unless the agent runs with -keep-plugin=false or the program lacks that plugin.
	//
	// The default, "auto", keeps the node's plugin, and gives a new node bridge. A node that lacks br_netfilter and has
	// no pods gets ptp instead, even if it had the bridge; with a topology file, it leaves the bridge only if "auto" is
	// set explicitly. A program that has only one of the two plugins always gets that one. If it has only one of them
	// under its own name (see [Config].Plugins), new nodes get that one.
	Plugin string
	Bridge string // -bridge; default cni0

	// Template makes the conflist for other plugins. An operator can replace it with -conflist-template. The agent
	// recognizes the pods of every plugin that marks its links with a netif.Owner.
	Template *install.Template

	// Chain adds plugins to the conflist, whichever plugin or template it has. They run in this order, after the main
	// plugin and [Hooks].PodAdded, and before host ports open and bandwidth limits apply. They never replace a standard
	// plugin, whatever their capabilities.
	//
	// With a template, they also follow its other plugins up to the one for host ports. If it already names a type,
	// that entry keeps its place and its values, and gets the keys and capabilities that it lacks. A template that
	// has it before the plugin that sends notices is invalid. If a template names a combined plugin, such as
	// cnikit-portmap-bridge, host ports open before the chain runs.
	//
	// A plugin that a later release omits leaves the conflist. Its executable stays until uninstall, because the
	// runtime needs it to delete the pods that it has served.
	Chain []ChainedPlugin
}

// A ChainedPlugin is a plugin that runs for each pod, once its interface exists.
type ChainedPlugin struct {
	// Type is the name of the executable, such as "mynet-quota". All programs of a node share these names. It must
	// be unique in the chain, and cannot be that of a standard plugin.
	Type string

	// Handler serves the plugin. The agent installs its own executable as Type, even if it has a PROGRAM-plugins, so
	// each call runs your main function up to [Main]. A feature's Configure comes too late to add a handler, but may
	// change the other fields.
	//
	// Leave it nil for a type in [Config].Plugins, which the faster PROGRAM-plugins can serve, or for another
	// program's plugin, such as "tuning". The agent installs such a file if Executables.From has it. While it is
	// missing from Executables.Dir, no pod can start, and the agent reports plugin-missing.
	Handler cni.Handler

	// Capabilities are the keys of runtimeConfig that the plugin wants, such as "io.kubernetes.cri.pod-annotations".
	// Runtimes ignore a key that they don't know, so the agent refuses an obvious misspelling of a well-known one.
	Capabilities []string

	// Config has the plugin's other keys. It is nil, or marshals to a JSON object without the keys that the agent and
	// the runtime set: type, capabilities, name, cniVersion, prevResult, runtimeConfig and cni.dev/*.
	Config any
}

// Executables describes the plugins that the agent installs and repairs: [Config].Plugins, the handlers of
// [Conflist].Chain, and each one that the conflist names and that From has. If the operator has installed a plugin of
// a template, that file stays.
type Executables struct {
	Dir  string // -bin-dir; default: none for run, and /opt/cni/bin for install and uninstall
	From string // -executables; default: the directory of the program
}

// Services are the parts of an ADD that the plugins leave to the agent, see package cni/remote.
type Services struct {
	IPAM    bool // the agent assigns addresses
	Notices bool // each pod waits for [Hooks].PodAdded before its first packet

	// Gate makes a pod wait only if a remote.Gate names it. One feature must write that gate and watch it in
	// [Hooks].Files. For other pods, PodAdded gets one second, and only another feature's error fails the ADD.
	Gate bool
}

// referenceNetwork is the network of cnikit-agent.
const referenceNetwork = "cnikit"

// withDefaults returns the defaults of the flags.
func (c Config) withDefaults() Config {
	c.Program = cmp.Or(c.Program, filepath.Base(os.Args[0]))
	if c.Secondary {
		c.Network = cmp.Or(c.Network, c.Program)
	}
	c.Network = cmp.Or(c.Network, referenceNetwork)
	c.Node = cmp.Or(c.Node, os.Getenv("NODE_NAME"))
	c.DataDir = cmp.Or(c.DataDir, hostlocal.DefaultDataDir)
	c.StatusFile = cmp.Or(c.StatusFile, names.StatusFile(c.Network))
	if !c.Secondary {
		c.Conflist.Dir = cmp.Or(c.Conflist.Dir, "/etc/cni/net.d")
		c.Conflist.Name = cmp.Or(c.Conflist.Name, "10-"+c.Network+".conflist")
		c.Conflist.Plugin = cmp.Or(c.Conflist.Plugin, "auto")
		c.Conflist.Bridge = cmp.Or(c.Conflist.Bridge, "cni0")
	}
	c.Filter.KeepSource = slices.Clone(c.Filter.KeepSource) // -keep-source appends to it
	c.Conflist.Chain = slices.Clone(c.Conflist.Chain)       // features may change it
	c.PodAnnotations = slices.Clone(c.PodAnnotations)       // Features may append to it.
	return c
}

// servePlugin runs a plugin and exits if the process was executed as one. Arguments select the agent, so the program
// may share a plugin's name. Only the probe for a loopback plugin passes an argument to a plugin.
func (c Config) servePlugin() {
	asPlugin := os.Getenv("CNI_COMMAND") != "" || len(os.Args) == 1 || os.Args[0] == conflist.LoopbackType
	if served := c.servedPlugins(); len(served) > 0 && asPlugin {
		served.Main(func() {})
	}
}

// servedPlugins returns the plugins that the program's executable serves.
func (c Config) servedPlugins() cni.Builtin { return conflist.Linked(c.Plugins, c.Conflist.chain()) }

// chain converts Chain for package conflist.
func (c Conflist) chain() (chain []conflist.ChainedPlugin) {
	for _, p := range c.Chain {
		chain = append(chain, conflist.ChainedPlugin(p))
	}
	return chain
}

// Main is the whole program: it executes the command in os.Args, and exits.
//
// SIGINT and SIGTERM end the command's context, and a second signal kills the program.
func Main(c Config) {
	if os.Getenv("GOGC") == "" {
		paceGC()
	}

	ctx := cli.UntilSignal(context.Background()) //nolint:forbidigo // Main owns the process
	os.Exit(executeOrExit(ctx, c, os.Args[1:], os.Stdout, os.Stderr, os.Exit))
}

// paceGC applies gcPercent now, and again after each garbage collection.
func paceGC() {
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	debug.SetGCPercent(gcPercent(live[0].Value.Uint64()))

	runtime.AddCleanup(new(*int), func(struct{}) { paceGC() }, struct{}{})
}

// gcPercent lets the heap grow by only half between two collections, because the agent's memory is reserved on every
// node. A small heap may grow by a few MiB, or each pod start would cause several collections.
func gcPercent(liveBytes uint64) int {
	const growth, least, most = 7 << 20, 50, 200
	return min(max(int(100*growth/max(liveBytes, 1)), least), most)
}

// Execute runs the command in args, which do not include the name of the program. It returns the exit code: 0, 1 after
// an error, or 2 if the command has printed something that needs attention.
func Execute(ctx context.Context, c Config, args []string, stdout, stderr io.Writer) int {
	return executeOrExit(ctx, c, args, stdout, stderr, nil)
}

// executeOrExit is [Execute] with a value for [cli.Program].Exit.
func executeOrExit(ctx context.Context, c Config, args []string, stdout, stderr io.Writer, exit func(code int)) int {
	c.servePlugin()
	o := newOptions(c, stdout, stderr)
	defer o.closeBackend()

	p := o.program()
	p.Exit = exit
	return p.Execute(ctx, args)
}

// Run is the run command with the given flags: it keeps this node in sync until ctx ends, and then returns nil. It
// returns an error if the configuration is invalid or the agent cannot continue. The network stays in both cases.
func Run(ctx context.Context, c Config, flags ...string) error {
	c.servePlugin()
	o := newOptions(c, os.Stdout, os.Stderr)
	defer o.closeBackend()

	only := cli.Program{Name: o.Program, Commands: []cli.Command{runCommand(o)}, Stdout: o.stdout, Stderr: o.stderr}
	o.adaptToRole(&only)
	return only.Dispatch(ctx, append([]string{"run"}, flags...))
}

// program returns the command line: the standard commands, plus those of the features and of Config.
func (o *options) program() cli.Program {
	p := cli.Program{
		Name: o.Program, About: "keeps the pod network of one node in sync with the list of nodes.",
		Commands: []cli.Command{
			runCommand(o), installCommand(o), uninstallCommand(o), statusCommand(o), planCommand(o), checkCommand(o),
			gcCommand(o), readyCommand(o), echo.WaitCommand(), echo.Command(o.stdout), versionCommand(o),
		},
		Stdout: o.stdout, Stderr: o.stderr,
	}
	o.adaptToRole(&p)

	// add appends a command. If its name is taken, it may replace only one of the first n commands.
	add := func(c Command, n int) {
		i := slices.IndexFunc(p.Commands, func(other cli.Command) bool { return other.Name == c.Name })
		if i < 0 {
			p.Commands = append(p.Commands, o.command(c))
		} else if i < n {
			p.Commands[i] = o.command(c)
		}
	}

	standard := len(p.Commands)
	var commands, yielding []Command
	for _, feature := range o.Features {
		if feature.Name == "kube" { // a program's own cleanup command may predate kube's, and must win
			yielding = append(yielding, feature.Commands...)
		} else {
			commands = append(commands, feature.Commands...)
		}
	}

	for _, c := range append(commands, yielding...) {
		add(c, standard)
	}
	for _, c := range o.Commands {
		add(c, len(p.Commands))
	}
	return p
}

// Command kubectl-cnikit is a kubectl plugin that says whether a cluster's pod network works. It serves any network
// built on overlay/agent, and has no diagnosis of its own: it runs the agents' commands through pods/exec, and adds
// what Kubernetes knows. See docs/reference/kubectl-cnikit.md.
//
// # Finding the agent
//
// The agent's container must be called agent or come first. The agent must be its command or entrypoint, without a
// wrapper. With hostPID or shareProcessNamespace, it must be the command. The paths in its -status-file and -socket
// must not use variables. An agent from before the first release may refuse a flag, and its node then never counts as
// healthy.
//
// # Large clusters
//
// The commands status, test and dump ask all selected agents, 32 at a time, so every 32 agents that hang add one
// --timeout to the run. Only 10 checks run at a time, and only the first 20 nodes of a sample get a Service. Apart from
// DNS pods, test looks for stranded pods only on the sampled nodes, and status only if the sample covers all selected
// nodes. With only two nodes, test cannot tell which one is at fault for a broken path, so it names both.
//
// # Verdicts of test
//
// DNS has a fault if kube-system has pods with the label k8s-app=kube-dns but none is ready, or if a ready one is
// stranded, which means that its IP is outside its node's Pod CIDRs. Without such pods, the dns probe is skipped.
//
// A policy gets half of --timeout to take effect. Its probe is skipped if no agent enforces policies, or if audit mode
// or an Accept of the Admin tier overrides the test's policy. The exit code is 1 if only some agents enforce policies,
// or if a ClusterNetworkPolicy denies probes other than api and node.
//
// # Test pods
//
// The pods run the agent's echo, and opt out of Istio and Linkerd. They request 10m CPU and 32Mi of memory, or nothing
// on a node that has no room for that. After a signal, test deletes their namespace, unless it gets a second one. If it
// is killed, the pods exit within 30 minutes. On a node that lacks the CNI plugins the runtime cannot delete them, so
// the namespace stays Terminating until that node is fixed.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"runtime/debug"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/go-logr/logr"
	"github.com/spf13/pflag"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/klog/v2"
)

// version is set by the linker (-X main.version=…) for builds without a module version.
var version string

// The exit codes are those of the agent.
const (
	exitOK      = 0
	exitUnknown = 1
	exitFault   = 2
)

const usage = `kubectl cnikit says whether the cluster's pod network works.

Usage: kubectl cnikit COMMAND [flags]

  status                show the nodes, their agents, and the agents' findings
  test                  start pods in a temporary namespace, and send traffic between them
  explain FROM TO PORT  say whether the policies allow a connection, as in: explain shop/web shop/db 5432
  dump                  write an archive for a bug report
  version               print the version of this plugin

Exit codes: 0 healthy, passed or allowed, 2 faulty or denied, 1 could not find out.

Flags:
%s
It also takes kubectl's flags for the connection, such as --server, --token and --as.
`

// options are the flags.
type options struct {
	kubeconfig string
	overrides  clientcmd.ConfigOverrides

	agentNamespace, selector            string
	nodes                               []string
	nodeSelector                        string
	maxNodes                            int
	timeout                             time.Duration
	output, image, file                 string
	copyPullSecrets, help               bool
	runCheck, firstPolicy, skipServices bool
}

func (o *options) flags() *pflag.FlagSet {
	f := pflag.NewFlagSet("kubectl cnikit", pflag.ContinueOnError)
	f.SetOutput(io.Discard)

	// Accept all of kubectl's connection flags, but list only two of them in the help.
	names := clientcmd.RecommendedConfigOverrideFlags("")
	names.ClusterOverrideFlags.APIServer.ShortName = "s"
	names.ContextOverrideFlags.Namespace.Description = "namespace of the agents; for explain, of FROM and TO"
	clientcmd.BindOverrideFlags(&o.overrides, f, names)
	f.VisitAll(func(one *pflag.Flag) { one.Hidden = one.Name != "context" && one.Name != "namespace" })

	f.StringVar(&o.kubeconfig, "kubeconfig", "", "kubeconfig `file`")
	f.StringVar(&o.agentNamespace, "agent-namespace", "", "the agents' namespace, also for explain (default kube-system)")
	f.StringVarP(&o.selector, "selector", "l", "app.kubernetes.io/name=cnikit", "`labels` of the agents' pods")
	f.StringSliceVar(&o.nodes, "nodes", nil, "only the nodes with these `names`")
	f.StringVar(&o.nodeSelector, "node-selector", "", "only the nodes with these `labels`")
	f.IntVar(&o.maxNodes, "max-nodes", 10, "sample this `number` of nodes for test, dump and --check")
	f.DurationVar(&o.timeout, "timeout", 30*time.Second, "limit for each request; test pods get twice as long to start")
	f.StringVarP(&o.output, "output", "o", "", "`format`: json")

	f.StringVar(&o.image, "image", "", "test: image whose entrypoint is an agent (default: the agent's own)")
	f.BoolVar(&o.copyPullSecrets, "copy-pull-secrets", false, "test: copy the agents' pull secrets for the test pods")
	f.BoolVar(&o.firstPolicy, "first-policy", false, "test: try a NetworkPolicy even if it is the cluster's "+
		"first;\nthat changes how every node starts pods, and older agents then cut off router pods")
	f.BoolVar(&o.skipServices, "skip-services", false, "test: omit Services and DNS, for a cluster without kube-proxy")
	f.BoolVar(&o.runCheck, "check", false, "status: also run the agents' check, which pings other nodes")
	f.StringVar(&o.file, "file", "", "dump: `path` of the new archive (default cnikit-dump-TIME.tar.gz)")
	f.BoolVarP(&o.help, "help", "h", false, "print this help")
	return f
}

func (o *options) validate() error {
	switch {
	case o.output != "" && o.output != "json":
		return fmt.Errorf("--output=%q: is not known; use json, or omit it", o.output)
	case o.maxNodes < 2:
		return fmt.Errorf("--max-nodes=%d: is too few to test traffic between nodes; use 2 or more", o.maxNodes)
	case o.timeout <= 0:
		return fmt.Errorf("--timeout=%v: is not positive; use a duration such as 30s", o.timeout)
	case strings.TrimSpace(o.selector) == "":
		return errors.New("--selector: is empty; set it to the labels of the agents' pods")
	}
	return nil
}

// misplacedFlag rejects a flag that belongs to another command, because it would have no effect.
func misplacedFlag(f *pflag.FlagSet, command string) (err error) {
	owners := map[string]string{
		"image": "test", "copy-pull-secrets": "test", "first-policy": "test", "skip-services": "test",
		"check": "status", "file": "dump",
	}
	f.Visit(func(given *pflag.Flag) {
		if owner, ok := owners[given.Name]; ok && owner != command {
			err = fmt.Errorf("--%s: applies only to %s, not to %s; omit it", given.Name, owner, command)
		}
	})
	return err
}

// A plugin is one run of the program.
type plugin struct {
	options
	api
	stdout, stderr io.Writer
	color          bool
	policyPatience time.Duration // tests shorten it; 0: half of --timeout
	dnsPatience    time.Duration // likewise; 0: twice --timeout

	needsCleanup sync.Mutex // held while the test has a namespace
}

func main() {
	klog.SetLogger(logr.Discard()) // client-go would print the server's text unescaped
	signal.Ignore(syscall.SIGPIPE) // a closed pipe must not prevent the cleanup
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)

	p := &plugin{stdout: os.Stdout, stderr: os.Stderr, color: wantsColor(os.Stdout)}
	p.stream = p.remoteCommand
	context.AfterFunc(ctx, func() {
		p.awaitCleanup(stop)
		os.Exit(exitUnknown)
	})
	os.Exit(p.run(ctx, os.Args[1:]))
}

const (
	signalEcho = 100 * time.Millisecond // timeout(1) sends its signal twice, which must count as once
	exitGrace  = 250 * time.Millisecond // for a command to report the interruption itself
)

// awaitCleanup returns when the program may exit after a signal, although a command is still busy. It calls
// restoreSignals, so that a second signal kills the program even during the cleanup.
func (p *plugin) awaitCleanup(restoreSignals func()) {
	time.Sleep(signalEcho)
	restoreSignals()

	p.needsCleanup.Lock() // for good, so that no test starts any more
	time.Sleep(exitGrace)
}

// run executes a command line and returns the exit code.
func (p *plugin) run(ctx context.Context, args []string) int {
	code, err := p.dispatch(ctx, args)
	if ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	if err != nil {
		p.say("error: %v", err)
		return exitUnknown
	}
	return code
}

// dispatch parses the arguments and runs the subcommand. The exit status is meaningful only if the error is nil.
func (p *plugin) dispatch(ctx context.Context, args []string) (int, error) {
	f := p.flags()
	if err := f.Parse(args); err != nil {
		return 0, fmt.Errorf("%w; see kubectl cnikit --help", err)
	}

	name := f.Arg(0)
	command, known := map[string]func(context.Context) (int, error){
		"status": p.status, "test": p.test, "dump": p.dump,
		"explain": func(ctx context.Context) (int, error) { return p.explain(ctx, f.Args()[1:]) },
	}[name]
	switch {
	case p.help || name == "help" || len(args) == 0:
		_, err := fmt.Fprintf(p.stdout, usage, f.FlagUsages())
		return exitOK, err
	case name == "version":
		_, err := fmt.Fprintln(p.stdout, buildVersion())
		return exitOK, err
	case !known:
		return 0, fmt.Errorf("command %q: is not known; use status, test, explain, dump, version or help", name)
	case name == "explain" && f.NArg() != 4:
		return 0, errors.New("explain: needs FROM, TO and PORT, such as shop/web shop/db 5432")
	case name != "explain" && f.NArg() > 1:
		return 0, fmt.Errorf("argument %q: is unexpected; to select nodes, use --nodes", f.Arg(1))
	case name != "explain":
		p.agentNamespace = cmp.Or(p.agentNamespace, p.overrides.Context.Namespace)
	}
	p.agentNamespace = cmp.Or(p.agentNamespace, "kube-system")

	if err := cmp.Or(misplacedFlag(f, name), p.validate()); err != nil {
		return 0, err
	}

	if err := p.connect(&p.options); err != nil {
		return 0, err
	}
	return command(ctx)
}

func buildVersion() string {
	if info, ok := debug.ReadBuildInfo(); ok && version == "" {
		return "kubectl-cnikit " + info.Main.Version
	}
	return "kubectl-cnikit " + version
}

package lab

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// Exit codes.
const (
	exitOK          = 0
	exitFailed      = 1
	exitCannotRun   = 2
	exitInterrupted = 130
)

// Main is the whole program. It ends the process.
func Main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // the first signal starts the clean-up, a second one ends the process
	// The PATH of su may lack the directories of ip and bridge.
	if err := os.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin"); err != nil {
		fmt.Fprintln(os.Stderr, "cnikit-lab:", err)
		os.Exit(exitCannotRun)
	}
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr, nil))
}

// hook runs before each step; tests break the cluster in it.
type hook func(ctx context.Context, step string, l *lab) error

// run is the whole program. before may be nil.
func run(ctx context.Context, args []string, stdout, stderr io.Writer, before hook) int {
	opts, err := parseOptions(args, stderr)
	if errors.Is(err, flag.ErrHelp) {
		return exitOK
	}
	if err == nil {
		err = opts.requirements()
	}
	if err != nil {
		fmt.Fprintln(stderr, "cnikit-lab:", err)
		return exitCannotRun
	}
	unlock, err := lockDir(opts.dir())
	if err != nil {
		fmt.Fprintln(stderr, "cnikit-lab:", err)
		return exitCannotRun
	}
	defer unlock()
	l := &lab{options: opts, out: newConsole(stdout), before: before, quiet: quiet}
	switch {
	case opts.down:
		return l.takeAway()
	case opts.isKept():
		fmt.Fprintf(stderr, "cnikit-lab: lab %q is up, -keep left it; take it down with: %s\n", opts.name, opts.downCommand())
		return exitCannotRun
	}
	return l.run(ctx)
}

// Directories of the lab. ip-netns(8) uses the same directory of namespaces, so that "ip netns
// exec" finds them.
const (
	runDir       = "/run/cnikit-lab"
	namespaceDir = "/run/netns"
)

// Limits of the address plan.
const (
	maxNodes = 200
	maxPods  = 100
)

// options are the flags.
type options struct {
	name      string
	nodeCount int
	podCount  int
	bin       string
	keep      bool
	down      bool
}

// decimal is the value of a flag: a decimal integer. Package flag would read 010 as 8.
type decimal int

var _ flag.Value = (*decimal)(nil)

// Set implements [flag.Value].
func (d *decimal) Set(s string) error {
	n, err := strconv.Atoi(s)
	if err != nil {
		return errors.New("it is not a whole number")
	}
	*d = decimal(n)
	return nil
}

// String implements [flag.Value].
func (d *decimal) String() string { return strconv.Itoa(int(*d)) }

func parseOptions(args []string, stderr io.Writer) (options, error) {
	var o options
	f := flag.NewFlagSet("cnikit-lab", flag.ContinueOnError)
	f.SetOutput(stderr)
	f.StringVar(&o.name, "name", "lab", "`name` of the lab, 1 to 16 lower-case letters and digits; labs of different names can run side by side")
	o.nodeCount, o.podCount = 3, 2
	f.Var((*decimal)(&o.nodeCount), "nodes", fmt.Sprintf("`number` of nodes, 2 to %d", maxNodes))
	f.Var((*decimal)(&o.podCount), "pods", fmt.Sprintf("`number` of pods on each node, 1 to %d", maxPods))
	f.StringVar(&o.bin, "bin", "", "`directory` with the executables (default: the directory of this program)")
	f.BoolVar(&o.keep, "keep", false, "leave the cluster up and print how to look around and how to take it down")
	f.BoolVar(&o.down, "down", false, "take down a lab that was kept or killed; ends everything that runs in its namespaces")
	if err := f.Parse(args); err != nil {
		return o, err
	}
	if f.NArg() > 0 {
		return o, fmt.Errorf("argument %q: not a flag; see -help", f.Arg(0))
	}
	return o, o.complete()
}

// complete checks the flags and sets missing values.
func (o *options) complete() error {
	switch {
	case !regexp.MustCompile(`^[a-z0-9]{1,16}$`).MatchString(o.name):
		return fmt.Errorf("-name %q: use 1 to 16 lower-case letters and digits", o.name)
	case o.nodeCount < 2 || o.nodeCount > maxNodes:
		return fmt.Errorf("-nodes %d: use 2 to %d", o.nodeCount, maxNodes)
	case o.podCount < 1 || o.podCount > maxPods:
		return fmt.Errorf("-pods %d: use 1 to %d", o.podCount, maxPods)
	case o.keep && o.down:
		return errors.New("-keep and -down: use one of them")
	}
	if o.bin == "" {
		self, err := os.Executable()
		if err != nil {
			return fmt.Errorf("find the directory of this program: %w; use -bin", err)
		}
		o.bin = filepath.Dir(self)
	}
	var err error
	o.bin, err = filepath.Abs(o.bin)
	return err
}

// requirements returns nil if the lab can run, else an error that lists the missing things in one
// line.
func (o options) requirements() error {
	if runtime.GOOS != "linux" {
		return fmt.Errorf("needs Linux, this is %s", runtime.GOOS)
	}
	if os.Geteuid() != 0 {
		return errors.New("needs root, to make network namespaces and mount them")
	}
	if o.down {
		return nil
	}
	for _, tool := range [][2]string{
		{"ip", "iproute2"}, {"bridge", "iproute2"}, {"unshare", "util-linux"}, {"mount", "mount"}, {"sh", "dash"}, {"rm", "coreutils"},
	} {
		if _, err := exec.LookPath(tool[0]); err != nil {
			return fmt.Errorf("needs the program %q: install it (Debian: apt-get install %s)", tool[0], tool[1])
		}
	}
	for _, program := range []string{agentProgram, "cnikit-bridge", "cnikit-ipam", cnitoolProgram} {
		if _, err := exec.LookPath(filepath.Join(o.bin, program)); err != nil {
			return fmt.Errorf("needs the program %s in %s: build it with \"make build\", or use -bin", program, o.bin)
		}
	}
	if err := cnitest.Supports("veth", "bridge", "vxlan"); err != nil {
		return fmt.Errorf("needs a feature that this kernel lacks: %w", err)
	}
	return nil
}

// dir returns the directory of this lab's run.
func (o options) dir() string { return filepath.Join(runDir, o.name) }

// namespace returns the name of a namespace of this lab. Names of labs have no dash, so the prefix
// of a lab is never the beginning of another lab's prefix.
func (o options) namespace(what string) string { return "cnikit-lab-" + o.name + "-" + what }

// The address plan: node N has the address 192.0.2.N on the underlay and gives its pods
// addresses of 10.244.N.0/24 and fd00:10:244:N::/64.
const (
	underlayMTU = 1500

	// vxlanOverhead is the size that the tunnel adds to a packet, in bytes: Ethernet (14), VXLAN
	// (8), UDP (8) and IPv4 (20) headers.
	vxlanOverhead = 50

	// podMTU is the largest packet that a pod can send unfragmented.
	podMTU = underlayMTU - vxlanOverhead

	underlayBits = 24
	network      = "cnikit"
	device       = "cnikit.5000"
)

func nodeName(number int) string { return fmt.Sprintf("node%d", number) }

func nodeAddr(number int) netip.Addr { return netip.AddrFrom4([4]byte{192, 0, 2, byte(number)}) }

// member returns the node as an entry of the topology. Later nodes are younger.
func member(number int) overlay.Node {
	return overlay.Node{
		Name:      nodeName(number),
		UID:       fmt.Sprintf("00000000-0000-4000-8000-%012d", number),
		Created:   time.Date(2025, time.January, 1, 0, number, 0, 0, time.UTC),
		PodCIDRs:  []string{fmt.Sprintf("10.244.%d.0/24", number), fmt.Sprintf("fd00:10:244:%x::/64", number)},
		Addresses: []string{nodeAddr(number).String()},
	}
}

// tunnelAddrs returns a node's own addresses in the overlay: the network addresses of its Pod
// CIDRs.
func tunnelAddrs(n overlay.Node) []string {
	var addrs []string
	for _, cidr := range n.PodCIDRs {
		addrs = append(addrs, netip.MustParsePrefix(cidr).Addr().String())
	}
	return addrs
}

// step is an action of the lab with its check.
type step struct {
	name  string
	about string
	run   func(*lab, context.Context) error
}

// steps returns all steps in order. Each step restores the cluster, except the first steps, which
// build it, and the last steps, which take it down.
func (l *lab) steps() []step {
	build := []step{
		{"underlay", fmt.Sprintf("%s, each a network namespace, on a bridge with MTU %d", count(l.nodeCount, "node"), underlayMTU), (*lab).buildNodes},
		{"agents", "a node agent in each, which sets up the tunnel and writes the conflist", (*lab).startAgents},
		{"pods", fmt.Sprintf("%s on each node, by executing the plugins of that conflist", count(l.podCount, "pod")), (*lab).attachPods},
	}
	check := []step{
		{"ping", "every pod to every other pod, each way, in both families", (*lab).pingPairs},
		{"mtu", "the largest packet that passes unfragmented", (*lab).measureMTU},
		{"idle", "a cluster in which nothing happens, and agents that have nothing to do", (*lab).stayIdle},
		{"drift", "an operator breaks things on node1; its agent learns of it by events alone", (*lab).repairDrift},
		{"join", "a new node", (*lab).joinNode},
		{"leave", "the new node goes again", (*lab).leaveNode},
		{"bad nodes", "three nodes that must not be believed", (*lab).refuseBadNodes},
		{"cnitool", "one more pod, attached by the runtime of the CNI project", (*lab).runCNITool},
		{"net1", "a second interface, from a second network that has no default route", (*lab).attachSecondNetwork},
		{"restart", "agents killed with -9 and started again, while traffic flows", (*lab).restartAgents},
		{"extension", "a new node whose agent hosts eBPF extensions, and one that counts and drops by port", (*lab).hostExtension},
		{"delete", "DEL twice, DEL of a namespace that is gone, DEL without an ADD", (*lab).deleteTwice},
	}
	takeDown := []step{
		{"take down", "pods detached, agents stopped and uninstalled", (*lab).takeDown},
		{"sweep", "look for leftovers", (*lab).sweep},
	}
	if l.keep {
		takeDown = nil
	}
	return append(append(build, check...), takeDown...)
}

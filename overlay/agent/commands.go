package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

func runCommand(o *options) cli.Command {
	return cli.Command{
		Name: "run", Usage: "-node name [flags]",
		About: "keep routes, conflist and plugins in sync until stopped",
		Text: `
Keeps this node's pod network in sync with the list of nodes, and repairs outside changes to
routes, pod interfaces, rules, the conflist and, with -bin-dir, the plugins. The network keeps
working when the agent stops. If its source is unreachable, the agent starts from -cache-file
and reports the nodes as stale. A host runs one agent per network.

The JSON status file, which the plugins read for STATUS, says whether pods can be attached
("ready"), why not ("reason"), and what the agent cannot repair ("warnings"; "findings" adds the
codes). Kubernetes evicts pods from an unready node, so a node is unready only if it has no Pod
CIDR, address, tunnel, source filter, plugins or conflist. Other causes of packet loss are
warnings.

An invalid template causes a warning and leaves the existing conflist in place. The conflist
lists the CNI versions that all its plugins support; a plugin outside -bin-dir is assumed not
to support 1.1.0.

Relative paths in flags are resolved against the working directory. The conflist passes
-data-dir and -status-file to the plugins, so an agent in a container must see them at the same
paths as the host.`,
		Flags: o.runFlags,
		Run: func(ctx context.Context, f *cli.Flags) error {
			if err := o.configure(ctx, f, o.validateRun, host.CheckPrivileges, o.checkExecutables); err != nil {
				return err
			}
			return runAgent(ctx, o)
		},
	}
}

func (o *options) checkExecutables() error { return o.files.CheckExecutables() }

const inheritedFlags = `

Accepts the flags of run. Without -node it starts from the running agent's flags; the flags that
you pass replace those values, or are appended if the flag is repeatable.`

// inherit makes a command take the flags of run, before its own.
func (o *options) inherit(c cli.Command, own func(*flag.FlagSet)) cli.Command {
	c.Usage = "[flags]"
	c.Text += inheritedFlags
	c.Defaults = o.agentFlags
	c.Flags = func(f *cli.Flags) {
		o.runFlags(f)
		f.Hide()
		f.Group(cli.OwnTitle, own)
	}
	return c
}

// agentFlags returns the flags of the running agent, unless -node is set.
func (o *options) agentFlags(ctx context.Context, given map[string]string) []string {
	if _, ok := given["node"]; ok {
		return nil
	}

	socket, socketSet := given["socket"]
	statusFile, statusFileSet := given["status-file"]
	if !statusFileSet {
		statusFile = o.StatusFile
	}
	if !socketSet && statusFile != "" {
		socket = statusFile + ".sock"
	}

	v, err := status.Ask(ctx, socket)
	if err != nil {
		fmt.Fprintf(o.stderr, "%s: using only the given flags, because %v\n", o.Program, err)
		return nil
	}
	if v.Pod != "" && v.Pod != os.Getenv("POD_NAME") {
		fmt.Fprintf(o.stderr, "%s: the agent's flags refer to paths inside its pod %s; run this command in that pod, "+
			"or set -kubeconfig, and also -conf-dir, -bin-dir and -conflist-template if they differ on the host\n",
			o.Program, text.Word(v.Pod))
	}

	if o.flags.Replaced("node") {
		o.Node = v.Node
		return v.Flags
	}
	return append([]string{"-node=" + v.Node}, v.Flags...)
}

func statusCommand(o *options) cli.Command {
	var asJSON, brief bool
	return cli.Command{
		Name: "status", Usage: "[flags]", ReadOnly: true,
		About: "print the state of the running agent, and a table of the nodes",
		Text: `
Prints this node's readiness and faults, a table of nodes (addresses, Pod CIDRs, path, time
since the last change, problems), and the tables of optional features such as extensions. If the
agent does not answer, it prints the status file and fails.

"degraded" in the first line means that the node is ready but /readyz/strict fails: the agent
has not reached its sources yet, or some new pods cannot start.`,
		Flags: func(f *cli.Flags) {
			f.Group(cli.OwnTitle, o.statusFlag, o.socketFlag, func(f *flag.FlagSet) {
				f.BoolVar(&asJSON, "json", false, "print JSON, including details of optional features")
				f.BoolVar(&brief, "brief", false, "omit the tables, which grow with the cluster")
			})
		},
		Run: func(ctx context.Context, f *cli.Flags) error {
			_ = o.configureByDefaults(f) // run reports it
			if err := o.validateStatus(); err != nil {
				return err
			}

			v, err := status.Ask(ctx, o.socket)
			if err != nil {
				var readErr error
				v.Report, readErr = status.Read(o.StatusFile)
				if readErr != nil {
					return err
				}
				v.Silent = true
				err = fmt.Errorf("%w; the output is its last report", err)
			} else if !v.Ready {
				err = cli.Findings("the network is not ready on this node")
			}

			if brief {
				v.Nodes, v.Tables = nil, nil
			}
			if asJSON {
				return cmp.Or(json.NewEncoder(o.stdout).Encode(v), err)
			}
			return cmp.Or(v.Print(o.stdout), err)
		},
	}
}

func (o *options) statusFlag(f *flag.FlagSet) {
	cli.PathVar(f, &o.StatusFile, "status-file", o.StatusFile, "the agent's status `file`")
}

func gcCommand(o *options) cli.Command {
	return o.inherit(cli.Command{
		Name:  "gc",
		About: "delete attachments that the runtime has forgotten, and free their IPs",
		Text: `
Compares leases, interfaces and cached results with the runtime's pods, and runs DEL for each
attachment that the runtime does not list. It keeps attachments that are younger than -gc-grace
or still have a network namespace, skips networks with disableGC, and deletes nothing if the
list is incomplete. Without -cri-socket it takes the list of pods from the runtime's cached
results, so a pod that ended without a DEL still counts as running. If there is no cache either,
it frees the leases that have no interface.`,
		Run: func(ctx context.Context, f *cli.Flags) error {
			if err := o.configure(ctx, f); err != nil {
				return err
			}
			err := firstError(
				o.validateConflistName, o.validateCache, o.validateExecutables, o.gc.Validate, host.CheckPrivileges,
			)
			if err != nil {
				return err
			}

			// Look the flag up by name, so that a dry run deletes nothing even if the program has replaced -dry-run.
			dry := f.Lookup("dry-run").Value.String()
			o.gc.DryRun = dry != "" && dry != "false"
			return o.gc.Print(ctx, o.stdout)
		},
	}, func(f *flag.FlagSet) {
		f.BoolVar(&o.gc.DryRun, "dry-run", false, "only print the stale attachments")
		f.BoolVar(&o.gc.Check, "check", false, "also run CHECK for each running pod")
		f.BoolVar(&o.gc.Exclusive, "exclusive", false, "also send GC to the plugins, for state that only they know; "+
			"stop the kubelet first, or starting pods lose their network")
	})
}

func readyCommand(o *options) cli.Command {
	return cli.Command{
		Name: "ready", Usage: "[flags]", ReadOnly: true,
		About: "exit with 0 if the node is ready, for probes",
		Text: `
Exits silently with 0 if the status file shows that pods can be attached; otherwise prints the
reason and exits with 1. Use it for probes in an image without a shell.`,
		Flags: func(f *cli.Flags) { f.Group(cli.OwnTitle, o.statusFlag) },
		Run: func(_ context.Context, f *cli.Flags) error {
			_ = o.configureByDefaults(f) // run reports it
			if o.StatusFile == "" {
				return cli.Invalid("-status-file", "", "is empty", "set it to the agent's status file")
			}
			if err := o.validateStatus(); err != nil {
				return err
			}
			return status.Ready(o.StatusFile)
		},
	}
}

func versionCommand(o *options) cli.Command {
	return cli.Command{
		Name:  "version",
		About: "print the version and the commit",
		Text: `
Prints the version, Go release, platform and, if built in a clone, the commit.`,
		Run: func(context.Context, *cli.Flags) error {
			_, err := fmt.Fprintln(o.stdout, o.build)
			return err
		},
	}
}

// A Command is an additional subcommand of the program.
type Command struct {
	Name  string
	About string // one line for the list of commands
	Help  string

	Flags func(*flag.FlagSet) // may be nil
	// Run does the work. If it fails, the program prints the error and exits with 1, or with 2 for one from [Findings].
	Run func(ctx context.Context, stdout io.Writer) error

	// Execute replaces Run in a command that has arguments or asks the running agent. The command also gets the flags
	// -status-file and -socket.
	Execute func(context.Context, *Invocation) error
	// Arguments names the arguments that Execute needs, such as FROM and TO. Flags may come before or after them.
	Arguments []string
}

// Findings returns the error of a command that has worked, and has printed something that needs attention.
// The program prints the summary, and exits with 2.
func Findings(summary string) error { return cli.Findings(summary) }

// An Invocation is one call of a [Command].
type Invocation struct {
	Arguments      []string  // one for each of [Command].Arguments
	Stdout, Stderr io.Writer // they escape control characters

	socket string
}

// Get requests one of the [Hooks].PrivatePages of the running agent, such as "/leases?pod=web", and decodes its JSON.
// If the HTTP status is not 200, the response body becomes the error. Get waits for at most 30 seconds.
func (i *Invocation) Get(ctx context.Context, page string, into any) error {
	return status.Get(ctx, i.socket, page, into)
}

// command converts a program's or feature's command for package cli.
func (o *options) command(c Command) cli.Command {
	line := cli.Command{
		Name: c.Name, Usage: "[flags]", About: c.About, Text: c.Help,
		Flags: func(f *cli.Flags) {
			f.Secondary = o.Secondary
			f.ProgramGroup(cli.OwnTitle, c.Flags)
		},
		Run: func(ctx context.Context, _ *cli.Flags) error { return c.Run(ctx, o.stdout) },
	}
	if c.Execute == nil {
		return line
	}

	line.Usage = "[flags] " + strings.Join(c.Arguments, " ")
	line.Arguments = c.Arguments
	line.Flags = func(f *cli.Flags) {
		f.ProgramGroup(cli.OwnTitle, c.Flags)
		f.Group(cli.OwnTitle, o.statusFlag, o.socketFlag)
	}
	line.Run = func(ctx context.Context, f *cli.Flags) error {
		o.applyCommonFlags(f)
		if err := o.validateStatus(); err != nil {
			return err
		}
		return c.Execute(ctx, &Invocation{Arguments: f.Values, Stdout: o.stdout, Stderr: o.stderr, socket: o.socket})
	}
	return line
}

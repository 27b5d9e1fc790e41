// Command run-network is a small container runtime made of package chain. It attaches network
// namespaces to CNI networks, and finds the problems of configuration files:
//
//	ip netns add web
//	run-network add pods web /run/netns/web
//	run-network list
//	run-network del pods web
//	run-network validate /etc/cni/net.d/10-pods.conflist
//
// Run it without arguments for all commands and flags. The exit status is 1 after a failure and 2
// after a wrong command line.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"unicode"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // the first signal rolls an ADD back, the second ends the process
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

type command struct {
	name, operands, purpose  string
	minOperands, maxOperands int
	run                      func(*tool, context.Context, []string) error
}

func commands() []command {
	return []command{
		{"add", "NETWORK CONTAINER NETNS", "attach a network namespace and print the result", 3, 3, (*tool).add},
		{"check", "NETWORK CONTAINER [NETNS]", "verify an attachment", 2, 3, (*tool).check},
		{"del", "NETWORK CONTAINER [NETNS]", "detach a container", 2, 3, (*tool).del},
		{
			"gc", "NETWORK FILE",
			`remove all but the attachments in FILE: [{"containerID": "web", "ifname": "eth0"}]`, 2, 2, (*tool).gc,
		},
		{"status", "NETWORK", "report whether an ADD would work, and its version", 1, 1, (*tool).status},
		{"list", "[NETWORK]", "print the attachments", 0, 1, (*tool).list},
		{
			"validate", "FILE...",
			"print problems with line and column, except in a plugin's own keys; -path= skips checking the plugins",
			1, math.MaxInt, (*tool).validate,
		},
	}
}

// run returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	t := &tool{stdout: stdout, stderr: stderr}
	flags := t.flags()
	c, operands, err := parse(flags, args)
	if errors.Is(err, flag.ErrHelp) {
		usage(stdout, flags)
		return 0
	}
	if err != nil {
		fmt.Fprintf(stderr, "run-network: %v\n\n", err)
		usage(stderr, flags)
		return 2
	}

	if t.verbose {
		t.runner.Observer = t.trace
	}
	if err := c.run(t, ctx, operands); err != nil {
		for line := range strings.SplitSeq(err.Error(), "\n") {
			fmt.Fprintln(stderr, "run-network:", plain(line))
		}
		return 1
	}
	return 0
}

// parse accepts flags before, between and after the operands.
func parse(flags *flag.FlagSet, args []string) (command, []string, error) {
	var words []string
	for {
		if err := flags.Parse(args); err != nil {
			return command{}, nil, err
		}
		if flags.NArg() == 0 {
			break
		}
		words = append(words, flags.Arg(0))
		args = flags.Args()[1:]
	}

	if len(words) == 0 {
		return command{}, nil, errors.New("the command is missing")
	}
	i := slices.IndexFunc(commands(), func(c command) bool { return c.name == words[0] })
	if i < 0 {
		return command{}, nil, fmt.Errorf("%q is not a command", words[0])
	}

	c, operands := commands()[i], words[1:]
	if len(operands) < c.minOperands || len(operands) > c.maxOperands {
		return c, nil, fmt.Errorf("%s takes %s, but got %q", c.name, c.operands, operands)
	}
	return c, operands, nil
}

// flags sets the defaults of t and returns the flags that change them.
func (t *tool) flags() *flag.FlagSet {
	t.runner.Path = filepath.SplitList(cmp.Or(os.Getenv("CNI_PATH"), "/opt/cni/bin"))
	t.runner.Log = slog.New(slog.NewTextHandler(t.stderr, nil))
	directories := func(list *[]string) func(string) error {
		return func(s string) error { *list = filepath.SplitList(s); return nil }
	}

	f := flag.NewFlagSet("run-network", flag.ContinueOnError)
	f.SetOutput(io.Discard)
	f.StringVar(&t.confDir, "conf", cmp.Or(os.Getenv("NETCONFPATH"), "/etc/cni/net.d"),
		"`directory` with network configurations; $NETCONFPATH sets the default")
	f.Func("path", "`directories` with plugins, separated by colons (default $CNI_PATH, or /opt/cni/bin)",
		directories(&t.runner.Path))
	f.StringVar(&t.runner.CacheDir, "cache", chain.DefaultCacheDir, "`directory` for attachments and locks")
	f.Func("libcni", "cache `directories` of libcni and Multus to take over, such as /var/lib/cni:/var/lib/cni/multus; "+
		"new results go to the first",
		directories(&t.runner.LibcniDirs))
	f.DurationVar(&t.runner.Timeout, "timeout", chain.DefaultTimeout, "time limit for each call of a plugin")
	f.IntVar(&t.runner.Retries, "retries", 3, "number of retries after code 11 (try again later)")
	f.BoolVar(&t.runner.BestEffortDel, "best-effort", false, "continue a DEL after an error even if the container runs")
	f.BoolVar(&t.verbose, "v", false, "print each call of a plugin with its duration")
	f.StringVar(&t.pod.IfName, "ifname", "eth0", "`name` of the interface in the container")
	f.Func("args", "CNI_ARGS, as `KEY=value;KEY=value`", func(s string) (err error) {
		t.pod.Args, err = cni.ParseArgs(s)
		return err
	})
	f.Func("cap", "capability argument, as `name=JSON`; may be repeated", t.addCapability)
	return f
}

func (t *tool) addCapability(s string) error {
	name, value, _ := strings.Cut(s, "=")
	if name == "" || !json.Valid([]byte(value)) {
		return errors.New(`write name=JSON, as in 'ips=["10.0.0.7/24"]'`)
	}

	if t.pod.Capabilities == nil {
		t.pod.Capabilities = map[string]any{}
	}
	t.pod.Capabilities[name] = json.RawMessage(value)
	return nil
}

func usage(w io.Writer, flags *flag.FlagSet) {
	fmt.Fprint(w, "Usage: run-network COMMAND [flags]\n\n")
	for _, c := range commands() {
		fmt.Fprintf(w, "  %-33s%s\n", c.name+" "+c.operands, c.purpose)
	}
	fmt.Fprint(w, "\nNETWORK is the name of a network in -conf, or the path of a file, with a slash.\n\n")
	flags.SetOutput(w)
	flags.PrintDefaults()
}

// plain replaces control characters, so that the text of a file or plugin cannot control the terminal.
func plain(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, text)
}

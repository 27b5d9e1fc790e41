package nodeagent

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"syscall"
)

const programName = "cnikit-agent"

// environment is the environment of the program.
type environment struct {
	getenv         func(string) string
	executable     func() (string, error) // path of the program itself
	stdout, stderr io.Writer
	version        string // empty: the version that the go command recorded
}

func (e environment) log() *slog.Logger { return slog.New(slog.NewTextHandler(e.stderr, nil)) }

// Main is the whole program. It ends the process. The command version prints version, or, if it is
// empty, the version that the go command recorded in the executable.
func Main(version string) {
	if os.Getenv("GOGC") == "" { // the agent is mostly idle, and its memory is reserved on every node
		debug.SetGCPercent(50)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := program(ctx, os.Args[1:], environment{
		getenv: os.Getenv, executable: os.Executable, stdout: os.Stdout, stderr: os.Stderr, version: version,
	})
	stop()
	os.Exit(code)
}

// A command is a subcommand of the program.
type command struct {
	name   string
	usage  string // arguments, as in "-node name [flags]"
	about  string // one line
	text   string // details for the help
	flags  func(*options, *flag.FlagSet, environment)
	checks []func(options) error
	run    func(context.Context, options, environment) error

	inherits bool // has the flags of run, and takes their values from a running agent
}

func commands() []command {
	return []command{
		runCommand(), installCommand(), uninstallCommand(), statusCommand(), planCommand(), checkCommand(), gcCommand(),
		readyCommand(), waitCommand(), versionCommand(),
	}
}

// The exit codes.
const (
	exitOK       = 0 // The command succeeded, or a signal ended run or wait.
	exitFailed   = 1 // The command failed or its flags are invalid; ready: the node is not ready.
	exitFindings = 2 // status: the node is not ready; plan: there are changes; check: there are faults; gc: attachments are stale, kept or broken.
)

// findings is the error of a command that worked, and has printed something that needs attention.
type findings string

func (f findings) Error() string { return string(f) }

// program runs the command in the arguments and returns the exit code.
func program(ctx context.Context, args []string, env environment) int {
	env.stdout, env.stderr = terminal{env.stdout}, terminal{env.stderr}
	err := dispatch(ctx, args, env)
	if err == nil {
		return exitOK
	}
	fmt.Fprintf(env.stderr, "%s: %v\n", programName, err)
	if errors.As(err, new(findings)) {
		return exitFindings
	}
	return exitFailed
}

// dispatch finds the command. If the first argument is a flag, the command is run.
func dispatch(ctx context.Context, args []string, env environment) error {
	name := "run"
	switch {
	case len(args) > 0 && isHelp(args[0]):
		name, args = "help", args[1:]
	case len(args) > 0 && !strings.HasPrefix(args[0], "-"):
		name, args = args[0], args[1:]
	}
	if name == "help" {
		return help(args, env)
	}
	c, err := findCommand(name)
	if err != nil {
		return err
	}
	if c.inherits {
		args = c.withAgentFlags(ctx, args, env)
	}
	o, err := c.parse(args, env)
	if errors.Is(err, flag.ErrHelp) {
		c.help(env)
		return nil
	}
	if err != nil {
		return err
	}
	return c.run(ctx, o, env)
}

func isHelp(arg string) bool { return arg == "-h" || arg == "-help" || arg == "--help" }

func findCommand(name string) (command, error) {
	var known []string
	for _, c := range commands() {
		if c.name == name {
			return c, nil
		}
		known = append(known, c.name)
	}
	return command{}, fmt.Errorf("command %q: is not known; use %s or help", name, strings.Join(known, ", "))
}

// help prints the list of commands, or the help of one command.
func help(args []string, env environment) error {
	switch {
	case len(args) > 1:
		return fmt.Errorf("argument %q: is one too many; name one command", args[1])
	case len(args) == 1 && !isHelp(args[0]) && args[0] != "help":
		c, err := findCommand(args[0])
		if err == nil {
			c.help(env)
		}
		return err
	}
	fmt.Fprintf(env.stdout, "%s keeps one node of a bridge + VXLAN network in line with its topology.\n\n", programName)
	fmt.Fprintf(env.stdout, "Usage: %s [command] [flags]\n\nCommands:\n", programName)
	for _, c := range commands() {
		fmt.Fprintf(env.stdout, "  %-9s  %s\n", c.name, c.about)
	}
	fmt.Fprintf(env.stdout, "  %-9s  %s\n\n", "help", "print this, or how a command is used")
	fmt.Fprintf(env.stdout, "Without a command it is run. For flags see \"%s help run\".\n", programName)
	return nil
}

// help prints the usage of the command.
func (c command) help(env environment) {
	usage := strings.TrimSpace(programName + " " + c.name + " " + c.usage)
	fmt.Fprintf(env.stdout, "Usage: %s\n\n%s\n", usage, strings.TrimSpace(c.text))
	f := c.ownFlags(env)
	var count int
	f.VisitAll(func(*flag.Flag) { count++ })
	if count == 0 {
		return
	}
	fmt.Fprint(env.stdout, "\nFlags:\n")
	f.SetOutput(env.stdout)
	f.PrintDefaults()
}

// ownFlags returns the flags of the command without the inherited ones.
func (c command) ownFlags(env environment) *flag.FlagSet {
	all := c.flagSet(&options{}, env)
	if !c.inherits {
		return all
	}
	own, inherited := flag.NewFlagSet(c.name, flag.ContinueOnError), runCommand().flagSet(&options{}, env)
	all.VisitAll(func(f *flag.Flag) {
		if inherited.Lookup(f.Name) == nil {
			own.Var(f.Value, f.Name, f.Usage)
		}
	})
	return own
}

func (c command) flagSet(o *options, env environment) *flag.FlagSet {
	f := flag.NewFlagSet(c.name, flag.ContinueOnError)
	f.SetOutput(io.Discard) // the default would print each error with all flags
	c.flags(o, f, env)
	return f
}

// parse returns the options in the arguments. If the arguments ask for help, the error is
// [flag.ErrHelp].
func (c command) parse(args []string, env environment) (options, error) {
	var o options
	f := c.flagSet(&o, env)
	switch err := f.Parse(args); {
	case errors.Is(err, flag.ErrHelp):
		return o, err
	case err != nil:
		return o, fmt.Errorf("%w; see %s", err, c.helpCommand())
	case f.Arg(0) == "true" || f.Arg(0) == "false":
		return o, fmt.Errorf("argument %q: is not a flag; write -flag=%[1]s, without a space", f.Arg(0))
	case f.NArg() > 0:
		return o, fmt.Errorf("argument %q: is not a flag; see %s", f.Arg(0), c.helpCommand())
	}
	o.noteGiven(f)
	info, _ := debug.ReadBuildInfo()
	o.arguments, o.build = args, version(env.version, info)
	if err := o.complete(env); err != nil {
		return o, err
	}
	for _, check := range c.checks {
		if err := check(o); err != nil {
			return o, err
		}
	}
	return o, nil
}

func (c command) helpCommand() string { return fmt.Sprintf("\"%s help %s\"", programName, c.name) }

func versionCommand() command {
	return command{
		name:  "version",
		usage: "",
		about: "print the version and the commit",
		text: `
Prints version, Go release and platform, and the commit when the program was built in a
clone.`,
		flags: func(*options, *flag.FlagSet, environment) {},
		run: func(_ context.Context, o options, env environment) error {
			_, err := fmt.Fprintln(env.stdout, o.build)
			return err
		},
	}
}

// version formats the build information of the program as a line.
func version(stamp string, info *debug.BuildInfo) string {
	words := []string{programName}
	var revision, modified string
	if stamp != "" {
		words = append(words, stamp)
	} else if info != nil {
		words = append(words, info.Main.Version)
		for _, s := range info.Settings {
			switch {
			case s.Key == "vcs.revision":
				revision = s.Value
			case s.Key == "vcs.modified" && s.Value == "true":
				modified = " with changes"
			}
		}
	}
	if revision != "" {
		words = append(words, "commit "+revision+modified)
	}
	return strings.Join(append(words, runtime.Version(), runtime.GOOS+"/"+runtime.GOARCH), " ")
}

func waitCommand() command {
	return command{
		name:  "wait",
		usage: "",
		about: "do nothing until it is ended, for the pods that uninstall",
		text: `
Does nothing until it is ended, and then exits with 0. A pod of a DaemonSet has to stay
when its work is done, and the image has nothing else that could.`,
		flags: func(*options, *flag.FlagSet, environment) {},
		run: func(ctx context.Context, _ options, _ environment) error {
			<-ctx.Done()
			return nil
		},
	}
}

// Numbers of capabilities (linux/capability.h): for links and routes, and for setns(2), which
// package netif also uses for the host's namespace.
const (
	capNetAdmin = 12
	capSysAdmin = 21
)

// checkPrivileges returns an error if the program may not configure the network. If it cannot find
// out, it returns nil, and the kernel reports the error later.
func checkPrivileges() error {
	status, err := os.Open("/proc/self/status")
	if err != nil {
		return nil
	}
	defer status.Close() //nolint:errcheck // nothing was written
	for lines := bufio.NewScanner(status); lines.Scan(); {
		if mask, ok := strings.CutPrefix(lines.Text(), "CapEff:"); ok {
			return privileged(strings.TrimSpace(mask))
		}
	}
	return nil
}

// privileged checks a mask of effective capabilities, in the format of proc(5).
func privileged(mask string) error {
	bits, err := strconv.ParseUint(mask, 16, 64)
	if err != nil {
		return nil
	}
	const needed = 1<<capNetAdmin | 1<<capSysAdmin
	if bits&needed != needed {
		return fmt.Errorf("not permitted to configure the network: run as root (CAP_NET_ADMIN and CAP_SYS_ADMIN; this process has 0x%s)", mask)
	}
	return nil
}

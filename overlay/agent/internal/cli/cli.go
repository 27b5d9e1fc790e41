// Package cli is the command line of the agent: commands, flags in groups, help and exit codes.
package cli

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"text/tabwriter"
)

// The exit codes.
const (
	ExitOK       = 0 // The command succeeded, or a signal ended run or wait.
	ExitFailed   = 1 // The command failed or its flags are invalid. For ready, the node is not ready.
	ExitFindings = 2 // The node is not ready (status), changes are pending (plan), or faults were found (check, gc).
	// For explain, the connection is denied, or with -expect the verdict is not the expected one.
)

// OwnTitle is the heading of the flags that belong to no other group.
const OwnTitle = "Flags"

// Findings is the error of a command that worked, and has printed something that needs attention.
type Findings string

func (f Findings) Error() string { return string(f) }

// A Program has commands, of which it executes one.
type Program struct {
	Name, About    string
	Commands       []Command // the first is the default
	Stdout, Stderr io.Writer

	// Exit ends the process if a read-only command is still busy shortly after its context has ended. It may be nil.
	Exit func(code int)
}

// A Command is a subcommand of a program.
type Command struct {
	Name  string
	Usage string // arguments, as in "-node name [flags]"
	About string // one line
	Text  string // details for the help

	Flags     func(*Flags) // may be nil
	Arguments []string     // names of the required positional arguments; flags may come between them

	// Defaults returns arguments to put before the user's, whose flag values it receives by name. It may be nil.
	Defaults func(ctx context.Context, given map[string]string) []string

	Run func(context.Context, *Flags) error

	// ReadOnly means that the command has nothing to clean up, so the process may end at any point.
	ReadOnly bool
}

// Execute runs the command in the arguments, prints its error and returns the exit code.
func (p Program) Execute(ctx context.Context, args []string) int {
	err := p.Dispatch(ctx, args)
	if err == nil {
		return ExitOK
	}

	fmt.Fprintf(p.Stderr, "%s: %v\n", p.Name, err)
	if errors.As(err, new(Findings)) {
		return ExitFindings
	}
	return ExitFailed
}

// Dispatch runs the command in the arguments. If they begin with a flag, that is the default command.
func (p Program) Dispatch(ctx context.Context, args []string) error {
	name := p.Commands[0].Name
	switch {
	case len(args) > 0 && isHelp(args[0]):
		return p.help(args[1:])
	case len(args) > 0 && !strings.HasPrefix(args[0], "-"):
		name, args = args[0], args[1:]
	}

	c, err := p.find(name)
	if err != nil {
		return err
	}
	if c.ReadOnly && p.Exit != nil {
		defer p.exitIfBusy(ctx)()
	}

	f, err := c.NewFlags()
	if err != nil {
		return err
	}

	given, ok := f.peek(args)
	if ok && c.Defaults != nil {
		args = append(c.Defaults(ctx, given), args...)
	}

	switch err := f.parse(args, len(c.Arguments)); {
	case errors.Is(err, flag.ErrHelp):
		p.printCommandHelp(c, f)
		return nil
	case err != nil:
		return fmt.Errorf("%w; see \"%s help %s\"", err, p.Name, c.Name)
	case f.Arg(0) == "true" || f.Arg(0) == "false":
		return fmt.Errorf("argument %q: is not a flag; write -flag=%[1]s, without a space", f.Arg(0))
	case len(f.Values) < len(c.Arguments):
		return fmt.Errorf("argument %s: is missing; see \"%s help %s\"", c.Arguments[len(f.Values)], p.Name, c.Name)
	case f.NArg() > 0 && len(c.Arguments) > 0:
		return fmt.Errorf(`argument %q: is unexpected after %s; see "%s help %s"`,
			f.Arg(0), strings.Join(c.Arguments, " "), p.Name, c.Name)
	case f.NArg() > 0:
		return fmt.Errorf("argument %q: is not a flag; see \"%s help %s\"", f.Arg(0), p.Name, c.Name)
	}

	f.Arguments = slices.Concat(args, f.resolvedPaths(given))
	return c.Run(ctx, f)
}

func isHelp(arg string) bool { return slices.Contains([]string{"help", "-h", "-help", "--help"}, arg) }

func (p Program) find(name string) (Command, error) {
	var known []string
	for _, c := range p.Commands {
		if c.Name == name {
			return c, nil
		}
		known = append(known, c.Name)
	}
	return Command{}, fmt.Errorf("command %q: is not known; use %s or help", name, strings.Join(known, ", "))
}

// help prints the list of commands, or the help of one command.
func (p Program) help(args []string) error {
	switch {
	case len(args) > 1:
		return fmt.Errorf("argument %q: is unexpected; help takes one command", args[1])
	case len(args) == 1 && !isHelp(args[0]):
		c, err := p.find(args[0])
		if err != nil {
			return err
		}
		f, err := c.NewFlags()
		if err == nil {
			p.printCommandHelp(c, f)
		}
		return err
	}

	fmt.Fprintf(p.Stdout, "%s %s\n\nUsage: %[1]s [command] [flags]\n\nCommands:\n", p.Name, p.About)
	table := tabwriter.NewWriter(p.Stdout, 0, 0, 2, ' ', 0)
	for _, c := range p.Commands {
		fmt.Fprintf(table, "  %s\t%s\n", c.Name, c.About)
	}
	fmt.Fprint(table, "  help\tprint this list, or the help of a command\n\n")
	if err := table.Flush(); err != nil {
		return err
	}

	fmt.Fprintf(p.Stdout, "The default command is %s. For its flags see \"%s help %[1]s\".\n", p.Commands[0].Name, p.Name)
	return nil
}

func (p Program) printCommandHelp(c Command, f *Flags) {
	usage := strings.TrimSpace(p.Name + " " + c.Name + " " + c.Usage)
	fmt.Fprintf(p.Stdout, "Usage: %s\n\n%s\n", usage, strings.TrimSpace(c.Text))
	f.describe(p.Stdout)
}

// Version formats the build information of a program as a line. A stamp replaces the version of the module.
func Version(program, stamp string, info *debug.BuildInfo) string {
	words := []string{program}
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

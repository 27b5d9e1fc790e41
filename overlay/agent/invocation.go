package agent

import (
	"context"
	"flag"
	"io"
	"strings"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
)

// A Command is a further subcommand of the program.
type Command struct {
	Name  string
	About string // one line for the list of commands
	Help  string

	Flags func(*flag.FlagSet) // may be nil
	// Run does the work. An error is printed, and is the exit code 1, or 2 if it is from [Findings].
	Run func(ctx context.Context, stdout io.Writer) error

	// Execute replaces Run in a command that has arguments or asks the running agent. The command also gets the flags
	// -status-file and -socket.
	Execute func(context.Context, *Invocation) error
	// Arguments names the arguments that Execute needs, such as FROM and TO. Flags may stand before and after them.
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
// If the page answers with another status than 200, its text is the error. Get waits for at most 30 seconds.
func (i *Invocation) Get(ctx context.Context, page string, into any) error {
	return status.Get(ctx, i.socket, page, into)
}

// command returns a command of the program or of a feature in the form for the command line.
func (o *options) command(c Command) cli.Command {
	line := cli.Command{
		Name: c.Name, Usage: "[flags]", About: c.About, Text: c.Help,
		Flags: func(f *cli.Flags) { f.Group(ownTitle, c.Flags) },
		Run:   func(ctx context.Context, _ *cli.Flags) error { return c.Run(ctx, o.stdout) },
	}
	if c.Execute == nil {
		return line
	}
	line.Usage, line.Arguments = "[flags] "+strings.Join(c.Arguments, " "), c.Arguments
	line.Flags = func(f *cli.Flags) { f.Group(ownTitle, c.Flags, o.statusFlag, o.socketFlag) }
	line.Run = func(ctx context.Context, f *cli.Flags) error {
		o.parsed(f)
		if err := o.validateStatus(); err != nil {
			return err
		}
		return c.Execute(ctx, &Invocation{Arguments: f.Values, Stdout: o.stdout, Stderr: o.stderr, socket: o.socket})
	}
	return line
}

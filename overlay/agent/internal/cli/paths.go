package cli

import (
	"flag"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// PathVar is like [flag.FlagSet.StringVar], but resolves a relative path on the command line. The path may end up in
// the conflist, whose plugins run in another directory. The default stays as it is, for [Absolute] to check.
func PathVar(f *flag.FlagSet, p *string, name, value, usage string) {
	*p = value
	f.Var((*path)(p), name, usage)
}

type path string

var _ flag.Getter = (*path)(nil)

// Set implements [flag.Value].
func (p *path) Set(s string) error {
	resolved, err := resolve(s)
	*p = path(resolved)
	return err
}

// String implements [flag.Value].
func (p *path) String() string { return string(*p) }

// Get implements [flag.Getter].
func (p *path) Get() any { return string(*p) }

// Paths is a flag value for comma-separated paths, which it resolves as [PathVar] does.
type Paths string

var _ flag.Getter = (*Paths)(nil)

// Set implements [flag.Value].
func (p *Paths) Set(s string) (err error) {
	all := text.List(s)
	for i := range all {
		all[i], err = resolve(all[i])
		if err != nil {
			return err
		}
	}

	*p = Paths(strings.Join(all, ","))
	return nil
}

// String implements [flag.Value].
func (p *Paths) String() string { return string(*p) }

// Get implements [flag.Getter].
func (p *Paths) Get() any { return string(*p) }

// resolve makes a relative path absolute. It leaves URLs and likely mistakes to the flag's validation: an unexpanded ~
// or variable, or the next flag in place of a missing value.
func resolve(s string) (string, error) {
	if s == "" || filepath.IsAbs(s) || strings.ContainsAny(s[:1], "/~$-") || strings.Contains(s, "://") {
		return s, nil
	}

	dir, err := syscall.Getwd() // filepath.Abs trusts $PWD, in which a symlink changes the meaning of ".."
	if err != nil {
		return "", fmt.Errorf("find the working directory: %w; use an absolute path", err)
	}
	return filepath.Join(dir, s), nil
}

// resolvedPaths returns an argument for each flag that has resolved its given value, including the program's own flags.
// Commands such as check inherit the running agent's arguments, but not its working directory.
func (f *Flags) resolvedPaths(given map[string]string) (args []string) {
	f.Visit(func(one *flag.Flag) {
		before, after := given[one.Name], one.Value.String()
		if before == after {
			return
		}

		resolved, err := resolve(before)
		isPath := err == nil && resolved == after
		if _, isList := one.Value.(*Paths); isList || isPath {
			args = append(args, "-"+one.Name+"="+after)
		}
	})
	return args
}

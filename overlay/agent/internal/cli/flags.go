package cli

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// Flags are the flags of a command, grouped by subject. A flag of the program replaces the SDK's flag of its name, so
// that a new flag of the SDK cannot break a program. The SDK's flag then keeps its default.
type Flags struct {
	*flag.FlagSet
	Arguments []string // as parsed, followed by the absolute form of each relative path
	Values    []string // of the arguments that [Command].Arguments names

	// Set these before the first group.
	Omitted   []string // The command lacks these flags of the SDK, which keep their defaults.
	Secondary bool     // See [IsSecondary].

	groups   []group
	sdk      *flag.FlagSet   // the SDK's flags, also the replaced ones
	replaced map[string]bool // by name
}

// output discards what a FlagSet prints. It also points back to the Flags, because a feature receives only the set.
type output struct {
	io.Writer
	flags *Flags
}

// NewFlags defines the flags of a command. Package flag cannot remove a flag, so it starts again after each clash.
func (c Command) NewFlags() (*Flags, error) {
	replaced := map[string]bool{}
	for {
		f := &Flags{FlagSet: quietSet(c.Name), sdk: quietSet(c.Name), replaced: replaced}
		f.SetOutput(output{io.Discard, f})
		f.sdk.SetOutput(f.Output())

		name := f.firstClash(c.Flags)
		switch {
		case name == "":
			return f, nil
		case replaced[name]:
			return nil, fmt.Errorf("flag -%s: the program defines it twice; rename one, or remove a repeated feature", name)
		}
		replaced[name] = true
	}
}

// firstClash calls define, and returns the first name that it defines twice, or "".
func (f *Flags) firstClash(define func(*Flags)) (name string) {
	defer func() {
		fault := recover()
		_, name, _ = strings.Cut(fmt.Sprint(fault), "flag redefined: ")
		if fault != nil && name == "" {
			panic(fault)
		}
	}()

	if define != nil {
		define(f)
	}
	return ""
}

// Yielding marks the flags that define adds as the SDK's, so a program can replace them. Every SDK feature needs it.
func Yielding(define func(*flag.FlagSet)) func(*flag.FlagSet) {
	return func(set *flag.FlagSet) {
		out, ok := set.Output().(output)
		if !ok {
			define(set)
			return
		}

		for _, one := range addedFlags(out.flags.sdk, define) {
			if !out.flags.Replaced(one.Name) && !slices.Contains(out.flags.Omitted, one.Name) {
				copyFlag(set, one)
			}
		}
	}
}

// Replaced reports whether the program has taken the name of one of the SDK's flags.
func (f *Flags) Replaced(name string) bool { return f.replaced[name] }

// addedFlags calls define, and returns the flags that it added to the set.
func addedFlags(set *flag.FlagSet, define func(*flag.FlagSet)) (all []*flag.Flag) {
	earlier := map[string]bool{}
	set.VisitAll(func(one *flag.Flag) { earlier[one.Name] = true })

	define(set)
	set.VisitAll(func(one *flag.Flag) { all = append(all, one) })
	return slices.DeleteFunc(all, func(one *flag.Flag) bool { return earlier[one.Name] })
}

func copyFlag(to *flag.FlagSet, one *flag.Flag) {
	to.Var(one.Value, one.Name, one.Usage)
	to.Lookup(one.Name).DefValue = one.DefValue
}

// A group holds the flags that the help lists under one title.
type group struct {
	title string
	flags *flag.FlagSet
}

// quietSet returns a set that does not print all its flags with each error.
func quietSet(name string) *flag.FlagSet {
	f := flag.NewFlagSet(name, flag.ContinueOnError)
	f.SetOutput(io.Discard)
	return f
}

// Group defines flags of the SDK, and lists them under a title, which an earlier group may have, too.
func (f *Flags) Group(title string, define ...func(*flag.FlagSet)) {
	f.ProgramGroup(title, Yielding(func(set *flag.FlagSet) {
		for _, add := range define {
			if add != nil {
				add(set)
			}
		}
	}))
}

// ProgramGroup is like Group, for the flags of a feature or command that may be the program's. define may be nil.
func (f *Flags) ProgramGroup(title string, define func(*flag.FlagSet)) {
	if define == nil {
		return
	}

	defer f.SetOutput(f.sdk.Output()) // in case define changes it
	for _, one := range addedFlags(f.FlagSet, define) {
		i := slices.IndexFunc(f.groups, func(g group) bool { return g.title == title })
		if i < 0 {
			i = len(f.groups)
			f.groups = append(f.groups, group{title: title, flags: quietSet(title)})
		}
		copyFlag(f.groups[i].flags, one)
	}
}

// Reword replaces texts of the help. The keys are the titles of groups, and the names of the SDK's flags.
func (f *Flags) Reword(texts map[string]string) {
	for i, g := range f.groups {
		f.groups[i].title = cmp.Or(texts[g.title], g.title)
		g.flags.VisitAll(func(one *flag.Flag) {
			if !f.Replaced(one.Name) {
				one.Usage = cmp.Or(texts[one.Name], one.Usage)
			}
		})
	}
}

// Hide omits the groups defined so far from the help.
func (f *Flags) Hide() { f.groups = nil }

func (f *Flags) describe(to io.Writer) {
	for _, g := range f.groups {
		fmt.Fprintf(to, "\n%s:\n", g.title)
		g.flags.SetOutput(to)
		g.flags.PrintDefaults()
	}
}

// parse sets the flags, and collects up to n positional arguments from among them.
func (f *Flags) parse(args []string, n int) error {
	for {
		if err := f.Parse(args); err != nil || f.NArg() == 0 || len(f.Values) == n {
			return err
		}
		f.Values = append(f.Values, f.Arg(0))
		args = f.Args()[1:]
	}
}

// peek returns the values in the arguments by name, except for replaced flags, and sets nothing. It reports whether
// the arguments can be parsed.
func (f *Flags) peek(args []string) (given map[string]string, ok bool) {
	given = map[string]string{}
	twin := quietSet(f.Name())
	f.VisitAll(func(one *flag.Flag) {
		define := twin.Func
		if value, ok := one.Value.(interface{ IsBoolFlag() bool }); ok && value.IsBoolFlag() {
			define = twin.BoolFunc
		}
		define(one.Name, "", func(value string) error {
			given[one.Name] = value
			return nil
		})
	})

	err := twin.Parse(args)
	maps.DeleteFunc(given, func(name, _ string) bool { return f.Replaced(name) })
	return given, err == nil
}

// Given reports whether the SDK's flag of that name was set on the command line.
func Given(f *flag.FlagSet, name string) (given bool) {
	if out, ok := f.Output().(output); ok && !out.flags.Replaced(name) {
		out.flags.Visit(func(one *flag.Flag) { given = given || one.Name == name })
	}
	return given
}

// IsSecondary reports whether a set has the flags of a secondary agent. It serves the commands of features, which
// get no configuration.
func IsSecondary(f *flag.FlagSet) bool {
	out, ok := f.Output().(output)
	return ok && out.flags.Secondary
}

// String lists each flag that was set, once and with its final value.
func (f *Flags) String() string {
	var words []string
	f.Visit(func(one *flag.Flag) {
		value := one.Value.String()
		if list, ok := one.Value.(*Prefixes); ok {
			value = text.Cell(*list)
		}
		words = append(words, "-"+one.Name+"="+value)
	})
	return strings.Join(words, " ")
}

// Number is a flag value for a decimal integer. Package flag would read 0100 as 64.
type Number int

var _ flag.Value = (*Number)(nil)

// Set implements [flag.Value].
func (n *Number) Set(s string) error {
	v, err := strconv.Atoi(s)
	if err != nil && strings.HasPrefix(strings.ToLower(s), "0x") {
		var hex int64
		hex, err = strconv.ParseInt(s, 0, strconv.IntSize)
		v = int(hex)
	}
	if err != nil {
		return errors.New("it is not a whole number")
	}

	*n = Number(v)
	return nil
}

// String implements [flag.Value].
func (n *Number) String() string { return strconv.Itoa(int(*n)) }

// Interval is a flag value for a duration. Its error explains the format.
type Interval time.Duration

var _ flag.Value = (*Interval)(nil)

// Set implements [flag.Value].
func (i *Interval) Set(s string) error {
	d, err := time.ParseDuration(s)
	if _, notNumber := strconv.ParseFloat(s, 64); err != nil && notNumber == nil {
		return fmt.Errorf("it has no unit; write %ss for seconds, or %sm for minutes", s, s)
	}
	if err != nil {
		return errors.New("it is not a duration; write one such as 90s or 1m30s")
	}

	*i = Interval(d)
	return nil
}

// String implements [flag.Value].
func (i *Interval) String() string { return time.Duration(*i).String() }

// Prefixes is a flag value for comma-separated prefixes. Repeating the flag appends to them.
type Prefixes []netip.Prefix

var _ flag.Value = (*Prefixes)(nil)

// Set implements [flag.Value].
func (p *Prefixes) Set(s string) error {
	for part := range strings.SplitSeq(s, ",") {
		prefix, err := netip.ParsePrefix(strings.TrimSpace(part))
		if err != nil {
			return fmt.Errorf("%q is not a prefix; write an address and a length, such as 10.1.2.0/24", part)
		}
		*p = append(*p, prefix)
	}
	return nil
}

// String implements [flag.Value].
func (p *Prefixes) String() string { return strings.Trim(fmt.Sprint([]netip.Prefix(*p)), "[]") }

// Invalid returns the error for the value of a flag.
func Invalid(flag string, value any, reason, fix string) error {
	return &cni.FieldError{Key: flag, Value: value, Reason: reason, Fix: fix}
}

// Absolute returns an error unless the path of a flag is absolute.
func Absolute(flag, path string) error {
	if filepath.IsAbs(path) {
		return nil
	}
	return Invalid(flag, path, "is not an absolute path", "start it with a slash")
}

// Period returns an error unless the duration of a flag is 0, for never, or at least a second.
func Period(flag string, d time.Duration) error {
	if d != 0 && d < time.Second {
		return Invalid(flag, d.String(), "is less than a second", "use one such as 1m, or 0 for never")
	}
	return nil
}

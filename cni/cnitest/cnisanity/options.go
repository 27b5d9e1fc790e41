package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// options are the flags; [options.register] describes them.
type options struct {
	plugin, typ, conf, profile string
	path, dirs, share          stringList
	args, capabilities         string
	setup, keep                string
	runs, skips                string
	list, version              bool
	seed                       uint64
	timeout, budget            time.Duration
	json, junit                string
	parallel, single           bool
	strict, verbose, plain     bool
}

// stringList is a flag that may be repeated, or contain several values separated by
// colons.
type stringList []string

func (l *stringList) String() string { return strings.Join(*l, string(os.PathListSeparator)) }

// Set implements [flag.Value].
func (l *stringList) Set(s string) error {
	for part := range strings.SplitSeq(s, string(os.PathListSeparator)) {
		if part == "" {
			return errors.New("the directory name is empty")
		}
		*l = append(*l, part)
	}
	return nil
}

const usage = `Usage: cnisanity -plugin PATH [-conf FILE] [flags]

Checks a CNI plugin against the specification, and its cleanup after faults of its
environment. Exit status: 0 passed, 1 a rule is broken, 2 could not be tested.

  cnisanity -plugin /opt/cni/bin/bridge               a well-known type, by default configuration
  cnisanity -plugin ./mine -conf mine.conf            any plugin; FILE is a plugin object or a list
  cnisanity -plugin ./mine -conf mine.conf -run ^del/ some cases, see -list

Default configurations: %s

`

func parseOptions(args []string, stderr io.Writer) (*options, error) {
	o := &options{}
	flags := flag.NewFlagSet("cnisanity", flag.ContinueOnError)
	flags.SetOutput(io.Discard) // errors are printed by the caller
	o.register(flags)

	err := flags.Parse(args)
	switch {
	case errors.Is(err, flag.ErrHelp):
		fmt.Fprintf(stderr, usage, strings.Join(cnitest.KnownTypes(), " "))
		flags.SetOutput(stderr)
		flags.PrintDefaults()
		return nil, err
	case err != nil:
		return nil, fmt.Errorf("%w; see cnisanity -help", err)
	case flags.NArg() > 0:
		return nil, fmt.Errorf("unexpected argument %q: only flags are accepted; see cnisanity -help", flags.Arg(0))
	}
	return o, o.complete()
}

func (o *options) register(flags *flag.FlagSet) {
	flags.StringVar(&o.plugin, "plugin", "", "`path` of the executable; a bare name is looked up in -path, "+
		"$CNI_PATH and /opt/cni/bin, not in the working directory")
	flags.StringVar(&o.conf, "conf", "",
		"`file` with the plugin's configuration or a conflist that contains it (- for standard input); "+
			"not needed for well-known types")
	flags.StringVar(&o.typ, "type", "", "type of the plugin, if it is not the `name` of the executable")
	flags.StringVar(&o.profile, "profile", "",
		"`kind` of plugin: interface, chained, ipam or meta; default: the kind of a well-known type, else interface")

	flags.Var(&o.path, "path", "additional `directory` to search for delegate plugins; may be repeated")
	flags.Var(&o.dirs, "dir",
		"`directory` where the plugin keeps state; cases inspect it, fill it and corrupt its files; may be repeated")
	flags.Var(&o.share, "share",
		"host `directory` to keep visible to the plugin, such as one with a daemon's socket; may be repeated")
	flags.StringVar(&o.setup, "setup", "",
		"shell `command` that prepares each test node, in its network namespace; {{dir}} expands to the case's directory")
	flags.BoolVar(&o.single, "single", false, "the network supports only one attachment per node: "+
		"use one after the other; implied by the types host-device, sriov and vlan")
	flags.StringVar(&o.keep, "keep", "", "save the files and calls of each case that finds a problem in this `directory`")
	flags.StringVar(&o.args, "args", "", "CNI_ARGS of every attachment, as `K=V;K=V`")
	flags.StringVar(&o.capabilities, "capabilities", "",
		"values that the runtime provides for the capabilities of the configuration, as a JSON `object`")

	flags.StringVar(&o.runs, "run", "", "run only the cases whose group/name matches the regular `expression`")
	flags.StringVar(&o.skips, "skip", "", "skip the cases whose group/name matches the regular `expression`")
	flags.BoolVar(&o.list, "list", false,
		"list the cases and their rule numbers, and exit; -v adds the rules, -json prints JSON")
	flags.BoolVar(&o.version, "version", false, "print the version, and exit")

	flags.Uint64Var(&o.seed, "seed", 0, "seed `number` of the random choices; default: a new one each time")
	flags.DurationVar(&o.timeout, "timeout", cnitest.DefaultTimeout,
		"time limit of one plugin call; also scales the kill tests")
	flags.DurationVar(&o.budget, "budget", 0, "do not start another case after this time; default: no limit")
	flags.BoolVar(&o.parallel, "parallel", false,
		"run cases in parallel; only for a plugin that keeps no state outside its network namespaces and {{dir}}")

	flags.StringVar(&o.json, "json", "",
		"write a JSON report to this `file`; - prints it instead of the text report")
	flags.StringVar(&o.junit, "junit", "",
		"write a JUnit report to this `file`; - prints it instead of the text report")
	flags.BoolVar(&o.strict, "strict", false, `treat a broken "should" rule as a failure, like a "must" rule`)
	flags.BoolVar(&o.verbose, "v", false, "print every case, and more of long documents; with -list, print the rules")
	flags.BoolVar(&o.plain, "no-color", false,
		"do not use colors, and print a line of progress every few seconds; the default without a terminal")
}

// complete validates the flags, creates the -keep directory, and picks a seed if none is set.
func (o *options) complete() error {
	switch {
	case o.plugin == "" && !o.list && !o.version:
		return errors.New("flag -plugin is missing: set it to the executable, as in cnisanity -plugin /opt/cni/bin/bridge")
	case o.json == "-" && o.junit == "-":
		return errors.New("flags -json and -junit cannot both write to standard output; set one to a file")
	case o.parallel && len(o.dirs) > 0:
		return errors.New(
			"flags -parallel and -dir: cases would share the directory; remove one flag, or use {{dir}} in the configuration")
	case o.timeout <= 0:
		return fmt.Errorf("flag -timeout: %s: must be positive", o.timeout)
	}

	if o.keep != "" {
		var err error
		if o.keep, err = filepath.Abs(o.keep); err == nil && !isIsolated() {
			err = os.MkdirAll(o.keep, 0o755)
		}
		if err != nil {
			return fmt.Errorf("flag -keep: %w", err)
		}
	}

	if o.seed == 0 {
		o.seed = uint64(rand.Uint32()) + 1 // short enough to be typed
	}
	return nil
}

func (o *options) kitOptions(progress io.Writer) cnitest.Options {
	return cnitest.Options{
		Run: o.runs, Skip: o.skips, Seed: o.seed, Timeout: o.timeout, Budget: o.budget, Progress: progress, Strict: o.strict,
		Parallel: o.parallel, Keep: o.keep,
	}
}

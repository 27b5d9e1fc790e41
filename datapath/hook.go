package datapath

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
)

// Kind says when a hook runs.
type Kind int

// The kinds of hooks. The zero Kind is invalid.
const (
	Pre      Kind = iota + 1 // before the original; can end the run
	Post                     // after the original; can change the verdict
	Observer                 // last and always; its verdict is ignored
)

var kindNames = [...]string{Pre: "pre", Post: "post", Observer: "observer"}

// String returns the name in lower case.
func (k Kind) String() string {
	if k < Pre || k > Observer {
		return "no kind"
	}
	return kindNames[k]
}

// Composition says how a hook's code is added to the entrypoint.
type Composition int

// The compositions.
const (
	Auto   Composition = iota // the cheapest way that is allowed
	Pasted                    // inlined into the entrypoint's main function, without a call
	Called                    // a function of the entrypoint's program: one call and one return
	Slot                      // a function that a program extension (freplace) of another process replaces
)

var compositionNames = [...]string{Auto: "auto", Pasted: "pasted", Called: "called", Slot: "slot"}

// String returns the name in lower case.
func (c Composition) String() string {
	if c < Auto || c > Slot {
		return "no composition"
	}
	return compositionNames[c]
}

// Hook is code that runs before or after an entrypoint. [NewPlan] reads the specs that it points to and does not
// change them.
type Hook struct {
	// Owner and Name identify the hook. Together they are unique at an entrypoint. Both must not be empty, and
	// Owner must not contain a slash.
	Owner, Name string

	// Entrypoint is the name of the program to hook, in the instrumented collection.
	Entrypoint string

	Kind Kind

	// Before and After name hooks of the same entrypoint and kind that this hook runs before or after. "owner"
	// means all hooks of an owner except this one, "owner/name" a single hook. Absent hooks are ignored, see
	// [Plan.Ignored], with one exception: a hook that runs before an absent hook also runs before the hooks that
	// run after the absent hook.
	Before, After []string

	// Priority orders hooks that no constraint orders: lower first, then by owner and name.
	Priority int

	// Collection and Program are the code. Hooks with the same *CollectionSpec share its maps and global
	// variables. The program has the entrypoint's type, the type Extension, or no type. Without a collection the
	// hook is a slot.
	Collection *ebpf.CollectionSpec
	Program    string

	// SharedMaps names maps of Collection for which the hook uses the instrumented collection's map of the same
	// name. To read a map of the original, declare it in the hook as the original does, and name it here. Hooks
	// with the same collection share these maps, too.
	SharedMaps []string

	// Composition forces a composition. The collection of a Slot is not linked: the caller fills the slot.
	Composition Composition

	// Proceed are the verdicts of a pre or post hook after which the run goes on. The default is -1 for XDP and
	// TC, and 1 for the cgroup types and sk_lookup. Linked hooks of these types also proceed with -1, which a
	// program extension cannot return there. Proceed replaces the default: with {2} alone, -1 is a verdict like
	// any other, and the kernel shows it as 4294967295. Write {-1, 2} to proceed with both.
	Proceed []int32

	// AfterTermination makes a post hook run also when a pre hook ended the run. Observers always run.
	AfterTermination bool
}

// ID returns "owner/name".
func (h *Hook) ID() string { return h.Owner + "/" + h.Name }

// clone returns a copy that does not share slices with the caller.
func (h *Hook) clone() Hook {
	c := *h
	c.Before = slices.Clone(h.Before)
	c.After = slices.Clone(h.After)
	c.Proceed = slices.Clone(h.Proceed)
	c.SharedMaps = slices.Clone(h.SharedMaps)
	return c
}

// HookInfo describes a hook of a plan without its code, so that it can be stored.
type HookInfo struct {
	Entrypoint, Owner, Name string
	Kind                    Kind
	Composition             Composition // what the plan chose, never Auto
	Element                 int         // index into [CountersMap]; the hooks of one program share an element
}

// Hooks returns the hooks by entrypoint, in the order in which they run.
func (p *Plan) Hooks() []HookInfo {
	var hooks []HookInfo
	for _, e := range p.entrypoints {
		for _, h := range e.hooks {
			hooks = append(hooks, HookInfo{
				Entrypoint: h.Entrypoint, Owner: h.Owner, Name: h.Name, Kind: h.Kind, Composition: h.composition, Element: e.index,
			})
		}
	}
	return hooks
}

// Features are the features of the kernel that will load the programs. The zero value suits every kernel from 6.1
// on. The package does not probe the kernel; [KernelFeatures] derives features from a version, and Probe of package
// datapath/attach finds the features of the running kernel.
type Features struct {
	// Freplace: the kernel loads program extensions. Some hardened kernels refuse them, whatever their version;
	// lockdown alone does not matter.
	Freplace bool

	// SmallFrames: the kernel rounds the stack of a function up to a multiple of 16 bytes, and an unused stack
	// counts as 0 (Linux 6.9, kernel/bpf/verifier.c, round_up_stack_depth). Older kernels round up to a multiple
	// of 32 bytes, and an unused stack counts as 32.
	SmallFrames bool
}

// KernelFeatures returns the features that every kernel of a version has. The version is in the format of uname -r.
// Freplace does not depend on the version: the caller sets it.
func KernelFeatures(version string) (Features, error) {
	major, minor, err := parseVersion(version)
	if err != nil {
		return Features{}, fmt.Errorf("parse kernel version %q: %w", version, err)
	}
	return Features{SmallFrames: major > 6 || (major == 6 && minor >= 9)}, nil
}

func parseVersion(version string) (major, minor int, err error) {
	first, rest, ok := strings.Cut(version, ".")
	if !ok {
		return 0, 0, errors.New("no dot: want a version like 6.12.1")
	}
	end := strings.IndexFunc(rest, func(r rune) bool { return r < '0' || r > '9' })
	if end < 0 {
		end = len(rest)
	}

	if major, err = strconv.Atoi(first); err != nil {
		return 0, 0, err
	}
	minor, err = strconv.Atoi(rest[:end])
	return major, minor, err
}

// Options change how a plan is made. The zero value suits every kernel from 6.1 on.
type Options struct {
	// Features are the features of the kernel that will load the programs, see [KernelFeatures]. On a kernel with
	// SmallFrames, more hooks fit on the stack.
	Features Features

	// Counters adds a per-CPU array map that counts, for each hook, its verdicts and how often it ended the
	// run. See [Plan.ReadCounters].
	Counters bool

	// SlotsFailOpen makes an empty slot proceed. By default an empty slot ends the run with the verdict that
	// denies, if the type has one. A slot becomes empty whenever the process that fills it exits.
	SlotsFailOpen bool

	// PasteLimit is the largest size, in instructions, of hooks that are inlined if they can also be called. Zero
	// means 512; a negative limit means that such hooks are always called.
	PasteLimit int

	// TailCalled has the names of programs, separated by spaces, that the caller puts into a PROG_ARRAY after
	// loading. [NewPlan] refuses slots in them, as in the initial programs of the collection's arrays: the kernel
	// does not replace functions of such programs, so a slot would stay empty and deny.
	TailCalled string

	// ExitHandlers has the names of TC programs, separated by spaces, that leave their verdict to a second program,
	// so that the programs of other tools can run in between. See [ExitHandler].
	ExitHandlers string

	// Shared has the names of TC and XDP programs, separated by spaces, that are attached to many interfaces and run
	// different hooks on each. See [Masks]. Such a program has at most 64 hooks.
	Shared string

	// WithoutRefused makes [NewPlan] omit the hooks that it refuses; [Plan.Refused] returns them. If an entrypoint
	// has too many hooks, the last hooks in the argument of NewPlan are omitted.
	WithoutRefused bool

	// CallOriginal makes every original a called function. By default only originals that make tail calls or are
	// large are called.
	CallOriginal bool
}

// listed reports whether a space-separated list of program names contains name.
func listed(names, name string) bool { return slices.Contains(strings.Fields(names), name) }

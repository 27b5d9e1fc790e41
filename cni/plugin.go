package cni

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/document"
)

// Plugin is a CNI plugin whose configuration, the JSON object on standard input,
// decodes into C. If C or *C has a method Validate() error, it is called before Add,
// Check and Status; not before Del and GC, because cleaning up must not be refused. For
// the same reason Del and GC get a Config without the members that do not decode, while
// the other commands fail.
//
// An error without a code gets the code of [AsError]. An error of Status that would be
// [CodeInternal], or reports a missing delegate, gets [CodeNotAvailable].
//
// All five functions are required; use [NoState], [Ready] and [CheckWith] for functions
// without work of their own. Plugin is a value without state and safe for concurrent
// use if its functions are.
type Plugin[C any] struct {
	Type string // the name of the executable

	// About is one line for users who run the executable by hand. Nomad uses the first version
	// number in it as the plugin's version, or else the newest of Versions.
	About string

	Add func(context.Context, *Request[C]) (*Result, error)

	// Del removes all resources of the attachment that still exist, and may be called any
	// number of times. In a program, [Main] retries a failed Del, because not every runtime
	// does: after 100 ms and then after increasing pauses, each at least as long as the last
	// attempt. It retries for ten seconds after an error with [CodeTryAgain], for one second
	// after CodeIO, CodeInternal, a code of the plugin's own or a missing delegate, and not at
	// all after other errors. It stops when the context ends. The runtime gets the last error,
	// without "not found" and "no such file or directory", which containerd takes for success.
	// Package fromskel has other rules for skel callbacks.
	Del func(context.Context, *Request[C]) error

	Check  func(context.Context, *Request[C]) error
	Status func(context.Context, *Request[C]) error

	// GC removes all resources that do not belong to an attachment in Request.Valid. If the
	// runtime sends null instead of that list, GC is not called: the answer is success, the
	// plugin and its delegates remove nothing, and a later GC with a list cleans up. With
	// an empty list, no attachment is valid. A list has the attachments of one runtime, so
	// a configuration that two runtimes use needs "disableGC": true.
	GC func(context.Context, *Request[C]) error

	Versions  []string      // of the specification; default SupportedVersions
	Timeout   time.Duration // of one call, without its undo steps; 0: no limit
	Delegates Executor      // finds delegates; default Exec{}

	// AllowHostNetNS serves requests for the plugin's own namespace, and for /dev/null, which callers that only want
	// an IP address pass to an IPAM plugin. Delegates then get the plugin's own namespace too, even in DEL.
	// cnitest.Invoke works without it.
	AllowHostNetNS bool

	// Log returns the log file of a request, in addition to standard error; default: no
	// file. It gets the configuration as far as it decodes, which may be invalid. The
	// outcome of each request, with its error, is also written to the file.
	Log func(C) LogOptions
}

// Handler returns the plugin as a [Handler], without its configuration type. A plugin
// with a nil function answers commands, VERSION too, with an error that names the field
// and a value for it. DEL and GC need their own function only: a runtime must be able
// to clean up after a faulty update of a plugin.
//
// The handler calls the plugin's functions on the calling goroutine. When the context
// ends before an ADD is done, its undo steps run and the error has [CodeTryAgain],
// unless it has a code of its own.
func (p Plugin[C]) Handler() Handler {
	if len(p.Versions) == 0 {
		p.Versions = SupportedVersions()
	}
	p.Versions = sortVersions(p.Versions)
	return handler[C]{p}
}

// validate reports missing functions and unknown versions, as far as the command needs
// them.
func (p Plugin[C]) validate(command Command) error {
	var faults []error
	for _, field := range []struct {
		name   string
		isNil  bool
		remedy string
	}{
		{"Add", p.Add == nil, "return r.PrevResult if the plugin changes nothing"},
		{"Del", p.Del == nil, "cni.NoState if ADD leaves nothing behind"},
		{
			"Check", p.Check == nil,
			"cni.CheckWith(netif.Verify) to compare interfaces with prevResult, or cni.NoState if there is nothing to compare",
		},
		{"Status", p.Status == nil, "cni.Ready if an ADD can always be served"},
		{"GC", p.GC == nil, "cni.NoState if ADD leaves nothing behind outside the container's namespace"},
	} {
		// DEL and GC need only their own function.
		if field.isNil && (!command.isCleanup() || strings.EqualFold(field.name, string(command))) {
			faults = append(faults, fmt.Errorf("plugin %q has no function %s: write one; or %s",
				p.Type, field.name, field.remedy))
		}
	}

	for _, version := range p.Versions {
		if !slices.Contains(SupportedVersions(), version) && !command.isCleanup() {
			faults = append(faults, fmt.Errorf("plugin %q lists version %q: choose from %v",
				p.Type, version, SupportedVersions()))
		}
	}

	if len(faults) > 0 {
		return Errorf(CodeInternal, "%w", errors.Join(faults...))
	}
	return nil
}

// NoState returns nil, for a plugin that does not keep state for the command. It serves as Del,
// Check or GC.
func NoState[C any](context.Context, *Request[C]) error { return nil }

// Ready returns nil, for a plugin that can always serve an ADD. It serves as Status.
func Ready[C any](context.Context, *Request[C]) error { return nil }

// Request is one call to a [Plugin] with configuration type C. It is used by one
// goroutine.
type Request[C any] struct {
	Command     Command
	ContainerID string // empty for STATUS and GC
	IfName      string // empty for STATUS and GC
	NetNS       NetNS
	Args        Args
	Path        []string // directories with plugins
	Env         []string // the other environment variables, as "KEY=value"

	CNIVersion string // of the configuration, and so of the result
	Network    string // the "name" key
	Type       string // the "type" key; of the delegating plugin when this one is a delegate
	Config     C
	RawConfig  json.RawMessage // the whole configuration, with unknown keys
	PrevResult *Result         // nil: absent, or unreadable during a cleanup
	Valid      []Attachment    // GC: the attachments that must stay; everything else is stale (see [Plugin].GC)

	// Log has the plugin, the command, the network, the attachment and the pod as attributes. It
	// writes to Invocation.Log, which is standard error in a program, and to the file
	// of Plugin.Log. The handler sets it; it is never nil then.
	Log *slog.Logger

	inv            Invocation
	memo           *document.Memo // what the handlers of this request have parsed
	delegates      Executor
	undo           []undoStep
	noValidList    bool // a GC without a list of valid attachments
	allowHostNetNS bool
}

// Undo registers a function that undoes a step of an ADD. When the handler fails,
// panics or is canceled, the functions run in reverse order, each with its own context
// that outlives the request. Each gets up to ten seconds, and all together get thirty.
// Even after slow functions, the next gets two seconds, or an equal share of the thirty if
// there are more than fifteen. The first argument names the step in errors, as in
// "undo veth pair: …". A function must succeed if there is nothing to undo.
//
// The functions run after Add has returned, and so after its deferred calls: a handle
// that "defer pod.Close()" closed fails with [io/fs.ErrClosed] then. Open a new handle
// instead:
//
//	r.Undo("create interface", func(context.Context) error {
//		pod, err := netif.Open(r.NetNS.Path)
//		if errors.Is(err, fs.ErrNotExist) {
//			return nil // the interface was deleted with the namespace
//		}
//		if err != nil {
//			return err
//		}
//		defer pod.Close()
//		return pod.Named(r.IfName).Delete()
//	})
//
// Commands other than ADD do not run undo functions.
func (r *Request[C]) Undo(what string, fn func(context.Context) error) {
	r.undo = append(r.undo, undoStep{what, fn})
}

// RequirePrevResult returns PrevResult. If it is missing, the error has [CodeInvalidConfig] and
// explains the fix. The result is not a copy: an ADD may change and return it.
func (r *Request[C]) RequirePrevResult() (*Result, error) {
	switch {
	case r.PrevResult != nil:
		return r.PrevResult, nil
	case r.Command == CommandAdd:
		return nil, Errorf(CodeInvalidConfig,
			"prevResult is missing; the plugin %q cannot be first in a conflist, so put it after one that creates an interface",
			r.Type)
	}
	return nil, Errorf(CodeInvalidConfig,
		"prevResult is missing; %s needs the result of the ADD in the request", r.Command)
}

// VerifyFunc compares one interface in a network namespace with its expected addresses
// and route destinations. An error names the missing part.
type VerifyFunc = func(ctx context.Context, netns, ifName string, addrs, routes []netip.Prefix) error

// CheckWith returns a Check function that verifies the interface CNI_IFNAME. The
// interface must be in PrevResult with the request's namespace as its sandbox. verify
// gets its addresses, the addresses without an interface, and the routes. Other
// interfaces of PrevResult are not checked: the plugins that created them, which may
// come later in the chain, check them.
func CheckWith[C any](verify VerifyFunc) func(context.Context, *Request[C]) error {
	return func(ctx context.Context, r *Request[C]) error {
		prev, err := r.RequirePrevResult()
		if err != nil {
			return err
		}
		_, index := prev.Interface(r.IfName, r.NetNS.Path)
		if index < 0 {
			return Errorf(CodeInvalidConfig, "prevResult has no interface CNI_IFNAME=%q with sandbox CNI_NETNS=%q",
				r.IfName, r.NetNS.Path)
		}

		var routes []netip.Prefix
		for _, route := range prev.Routes {
			routes = append(routes, route.Dst)
		}
		addrs := append(prev.Addresses(index), prev.Addresses(-1)...)

		if err := verify(ctx, r.NetNS.Path, r.IfName, addrs, routes); err != nil {
			return fmt.Errorf("check interface %s: %w", r.IfName, err)
		}
		return nil
	}
}

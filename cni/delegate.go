package cni

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/foreign"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// Delegate is another plugin that serves part of a request, usually address management
// (specification, section 4). It is an executable or a [Builtin]; [Plugin].Delegates
// finds it at each call. It gets the environment and the configuration of the request,
// except for the changes in [DelegateOptions] and [Delegate.Del].
//
// If a delegate rejects the cniVersion of its configuration, it is asked which versions
// it supports. From then on it gets the closest older one, with its prevResult
// converted; if there is none, a DEL uses the closest newer one. If that version lacks
// the command (STATUS and GC before 1.1.0, CHECK before 0.4.0), the delegate is not
// called and the command succeeds.
//
// A Delegate belongs to its request and is used by the same goroutine.
type Delegate struct {
	plugin   string
	network  string         // the "name" key of its configuration
	ifName   string         // its CNI_IFNAME; for GC, empty means all interfaces
	version  string         // the cniVersion of its configuration
	config   ordered.Object // nil: the request's configuration
	options  DelegateOptions
	inv      Invocation
	executor Executor
	undo     func(what string, fn func(context.Context) error)
	err      error // the first invalid option

	// These fields come from the request that the delegate serves.
	memo  *document.Memo
	prev  *Result
	valid []Attachment

	netnsForDel func() (string, error)

	added      *Result // the result of Add, if the delegate has its own attachment
	renamed    bool    // ifName is not the request's
	spares     bool    // Add has failed, and the interface existed before
	negotiated bool
}

// Delegate returns the plugin of the given type as a delegate of this request, with the
// same configuration. [Request.DelegateWith] changes the configuration.
func (r *Request[C]) Delegate(plugin string) *Delegate {
	return r.DelegateWith(plugin, DelegateOptions{})
}

// Add runs ADD. If ADD fails or does not return a valid result, Add runs the delegate's
// DEL before it returns, and the error includes a failure of that DEL. If ADD succeeds,
// the DEL is registered with [Request.Undo].
//
// If the container already had the interface, a failed delegate gets no CNI_NETNS, because it would remove that
// interface by its name. The same holds for the runtime's DEL, which learns of it from a note below /run/cnikit. If the
// interface is from an earlier ADD of this attachment, no DEL runs, so it keeps its addresses. An interface that
// prevResult lists is the attachment's own, and an IPAM plugin always gets the path.
//
// An IPAM plugin's DEL also frees the addresses of an earlier ADD. A runtime should not send a second ADD;
// ifconfig.CreatePair and [Delegates.Add] refuse one before any delegate runs.
func (d *Delegate) Add(ctx context.Context) (*Result, error) {
	link, who := d.findOccupant()
	needsNotes := link != foreign.Link{}
	if needsNotes && who == nobody {
		d.claim(link) // in case we are killed
	}

	result, err := d.add(ctx)
	if err != nil {
		return nil, d.undoFailedAdd(ctx, err, link, who)
	}

	if needsNotes {
		link, _ = foreign.Find(d.inv.NetNS, d.ifName)
		d.claim(link)
	}
	if d.hasOwnAttachment() {
		d.added = result.Clone()
	}
	d.undo("ADD of plugin "+d.plugin, d.Del)
	return result, nil
}

// undoFailedAdd runs the DEL that must follow a failed ADD, which has found link under its name.
func (d *Delegate) undoFailedAdd(ctx context.Context, err error, link foreign.Link, who occupant) error {
	switch who {
	case earlierAdd:
		return err
	case stranger:
		d.spare(link)
	}

	if d.validate() != nil || errors.Is(err, ErrPluginNotFound) { // it did not run
		foreign.Claimed.Remove(d.attachment())
		return err
	}
	return rollBack(ctx, err, []undoStep{{"ADD of plugin " + d.plugin, d.Del}}, d.inv.logger())
}

func (d *Delegate) add(ctx context.Context) (*Result, error) {
	out, err := d.run(ctx, d.prepareCall(CommandAdd))
	if err != nil {
		return nil, err
	}

	result, err := takeOver(d.memo, out, d.version)
	if err != nil {
		return nil, Errorf(CodeDecode, "plugin %q %s: %w", d.plugin, CommandAdd, err)
	}
	return result, nil
}

// Del runs DEL. The delegate gets no CNI_NETNS if the path leads to the plugin's own namespace, where it would remove
// the host's interface of that name (but see [Plugin].AllowHostNetNS), or to a file that is not a network namespace,
// which it would fail to open. A path that does not exist is passed on, as is /dev/null, because some plugins find
// their device or record by it. The same holds for the DEL that undoes an ADD.
//
// Nor does the delegate get the path if its interface may be somebody else's. That is so after an ADD has found it (see
// [Delegate.Add]), and for another name than the request's, unless prevResult lists it or our ADD has made it.
func (d *Delegate) Del(ctx context.Context) error { return d.do(ctx, CommandDel) }

// Check runs CHECK.
func (d *Delegate) Check(ctx context.Context) error { return d.do(ctx, CommandCheck) }

// Status runs STATUS. The error is [CodeNotAvailable] if the delegate is missing, or
// fails with a code that does not mean "not ready".
func (d *Delegate) Status(ctx context.Context) error { return d.do(ctx, CommandStatus) }

// GC runs GC, with the list of valid attachments of the request. Delegates that share a
// network need a common list; [Delegates] provides it.
func (d *Delegate) GC(ctx context.Context) error { return d.do(ctx, CommandGC) }

func (d *Delegate) do(ctx context.Context, command Command) error {
	_, err := d.run(ctx, d.prepareCall(command))
	return err
}

// run calls the delegate and translates STATUS errors as [Delegate.Status] describes.
func (d *Delegate) run(ctx context.Context, c delegateCall) ([]byte, error) {
	out, err := d.executeWithFallback(ctx, c)
	if err == nil {
		d.tidyNotes(c.command)
	}

	statusFailed := c.command == CommandStatus && err != nil
	if statusFailed && (codeOf(err) == CodeInternal || errors.Is(err, ErrPluginNotFound)) {
		return nil, Errorf(CodeNotAvailable, "%w", err)
	}
	return out, err
}

// executeWithFallback executes the delegate. If the delegate rejects the version, it
// retries with a negotiated one.
func (d *Delegate) executeWithFallback(ctx context.Context, c delegateCall) ([]byte, error) {
	if err := d.validate(); err != nil {
		return nil, err
	}
	if !hasCommand(d.version, c.command) {
		return nil, nil
	}

	out, err := d.execute(ctx, c)
	if err == nil || !d.negotiate(ctx, c.command, err) {
		return out, err
	}

	// negotiate has changed d.version, and the new one may lack the command.
	if !hasCommand(d.version, c.command) {
		return nil, nil
	}
	return d.execute(ctx, c)
}

// validate returns an error if the delegate's options or type are invalid.
func (d *Delegate) validate() error {
	if d.err != nil {
		return fmt.Errorf("delegate to plugin %q: %w", d.plugin, d.err)
	}
	if d.plugin == "" {
		return Errorf(CodeInvalidConfig,
			`delegate type "" is missing; set it in the configuration (ipam.type for an IPAM plugin)`)
	}
	if fault := names.Plugin(d.plugin); fault != "" {
		return Errorf(CodeInvalidConfig, "delegate type %q %s", d.plugin, fault)
	}
	return nil
}

func (d *Delegate) execute(ctx context.Context, c delegateCall) ([]byte, error) {
	inv, err := d.invocation(c)
	if err != nil {
		return nil, fmt.Errorf("plugin %q %s: %w", d.plugin, c.command, err)
	}

	out, err := d.executor.Execute(ctx, d.plugin, inv)
	if err != nil {
		return nil, fmt.Errorf("plugin %q %s: %w", d.plugin, c.command, err)
	}
	return out, nil
}

// invocation returns the environment and the configuration that the delegate gets for a call.
func (d *Delegate) invocation(c delegateCall) (inv Invocation, err error) {
	inv = d.inv
	inv.Command = c.command
	if c.command == CommandDel {
		if inv.NetNS, err = d.netnsForDel(); err != nil {
			return inv, err
		}
		if d.mustSpare(inv.NetNS) {
			inv.NetNS = ""
		}
	}

	inv.Config, err = d.request(c)
	return inv, err
}

// negotiate looks for another version after a delegate refused a command, and reports
// whether it found one. Asking for VERSION starts a process, so we do that only after a
// refusal.
func (d *Delegate) negotiate(ctx context.Context, command Command, refusal error) bool {
	if d.negotiated || ctx.Err() != nil || !refusesVersion(command, refusal) {
		return false
	}
	d.negotiated = true

	log := d.inv.logger().With("delegate", d.plugin)
	inv := d.inv
	inv.Command = CommandVersion
	inv.Config = ordered.Object{{Key: "cniVersion", Value: ordered.Quote(d.version)}}.Encode()
	out, err := d.executor.Execute(ctx, d.plugin, inv)
	if err != nil {
		log.Warn("the delegate refuses the version of its configuration and does not answer VERSION",
			"version", d.version, "error", err)
		return false
	}

	theirs, err := readVersions(out)
	if err != nil || slices.Contains(theirs, d.version) {
		return false // the refusal was not about the version
	}
	version := fallbackVersion(command, d.version, theirs)
	if version == "" {
		return false
	}

	log.Info("the delegate uses a different CNI version", "version", d.version, "speaks", version)
	d.version = version
	return true
}

// fallbackVersion picks the version for a retry after a delegate refused version. Of the versions that both we and
// the delegate (theirs) support, it takes the newest that is not newer than version, or simply the newest if we don't
// know version. If all are newer, a DEL, which must be served, gets the oldest. It returns "" if no version fits.
func fallbackVersion(command Command, version string, theirs []string) string {
	both := slices.DeleteFunc(SupportedVersions(), func(v string) bool { return !slices.Contains(theirs, v) })
	for _, lower := range slices.Backward(both) {
		if atLeast(version, lower) || !slices.Contains(SupportedVersions(), version) {
			return lower
		}
	}

	if command == CommandDel && len(both) > 0 {
		return both[0]
	}
	return ""
}

// refusesVersion reports whether the version may be the cause of an error: the code is
// about the version, or the plugin does not support a command and reports a bad
// environment.
func refusesVersion(command Command, err error) bool {
	var e *Error
	if !errors.As(err, &e) {
		return false
	}

	newerCommand := command == CommandStatus || command == CommandGC
	return e.Code == CodeIncompatibleVersion || (newerCommand && e.Code == CodeInvalidEnvironment)
}

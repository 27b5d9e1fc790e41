package cni

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// Chain combines several [Handler] values into one, in order, like a list of plugins in
// a configuration. All handlers get the same configuration, and each decodes it into
// its own type.
//
//   - ADD runs in order. Each handler gets the previous handler's result as prevResult,
//     and the first gets the request's prevResult. Chain returns the last result. When a
//     handler fails, DEL runs for the handlers before it, in reverse order, each with
//     its own context and the time limits of [Request.Undo]. The error lists the steps
//     that could not be undone. DEL does not run for the failed handler: it has undone
//     its own part, as a Plugin does, and its DEL could remove the work of an earlier
//     ADD, which may be the cause of the failure. The first handler should therefore
//     refuse an attachment that already exists (see netif.CheckVacant).
//   - DEL runs all handlers in reverse order, even if one fails.
//   - CHECK runs in order and stops at the first error.
//   - STATUS and GC run all handlers in order, even if one fails.
//   - VERSION returns the versions that all of them support.
//
// Where all handlers run, the errors are joined and equal errors are reported once; the
// code is [CodeLimitedConnectivity] if an error has it, else the code of the first
// error. Results keep the text that a handler printed, with unknown keys and numbers,
// unless they have to be converted to the version of the configuration.
//
// Chain calls the handlers one after the other on the calling goroutine. A chain
// without handlers, or with a nil handler, fails; only DEL and GC still run the other
// handlers.
func Chain(handlers ...Handler) Handler { return chained(slices.Clone(handlers)) }

// chained is the handler that [Chain] returns.
type chained []Handler

func (c chained) Handle(ctx context.Context, inv Invocation) ([]byte, error) {
	out, err := c.serve(document.WithMemo(ctx), inv)
	if err != nil {
		return nil, AsError(maskNotFound(err)).report(peekVersion(inv.Config, newestVersion()))
	}
	return out, nil
}

// serve passes a command to the handlers, in reverse order for DEL. ADD and CHECK stop at the first error.
func (c chained) serve(ctx context.Context, inv Invocation) ([]byte, error) {
	incomplete := len(c) == 0 || slices.Contains(c, nil)
	if incomplete && !inv.Command.isCleanup() {
		return nil, Errorf(CodeInternal, "the chain is empty or has a nil handler: pass plugin handlers to Chain")
	}

	if inv.Command == "" {
		return nil, c.about(ctx, inv)
	}
	if err := inv.Validate(); err != nil {
		return nil, err
	}

	if inv.Command == CommandVersion {
		return c.version(ctx, inv)
	}

	e, err := readEnvelope(document.MemoOf(ctx), inv)
	if err != nil { // each handler would report it
		return nil, err
	}

	switch inv.Command {
	case CommandAdd:
		return c.add(ctx, inv, e)
	case CommandDel:
		return nil, c.callAll(ctx, inv, slices.Backward(c))
	case CommandCheck:
		for _, h := range c {
			if _, err := call(ctx, h, inv); err != nil {
				return nil, err
			}
		}
		return nil, nil
	}
	return nil, c.callAll(ctx, inv, slices.All(c))
}

// about returns an error that describes the plugins to a user who runs the executable by hand.
func (c chained) about(ctx context.Context, inv Invocation) error {
	var lines []string
	err := Errorf(CodeInvalidEnvironment, "CNI_COMMAND is missing")
	for _, h := range c {
		_, e := call(ctx, h, inv)
		var theirs *Error
		if errors.As(e, &theirs) {
			err.Msg = theirs.Msg
			lines = append(lines, theirs.Details)
		}
	}

	err.Details = strings.Join(lines, "\n")
	return err
}

// version returns the versions that all handlers support.
func (c chained) version(ctx context.Context, inv Invocation) ([]byte, error) {
	var common []string
	for i, h := range c {
		out, err := call(ctx, h, inv)
		if err != nil {
			return nil, err
		}
		versions, err := readVersions(out)
		if err != nil {
			return nil, Errorf(CodeDecode, "%s of the chain: %w", c.name(i), err)
		}

		if i == 0 {
			common = versions
		}
		common = slices.DeleteFunc(common, func(v string) bool { return !slices.Contains(versions, v) })
	}

	if len(common) == 0 {
		return nil, Errorf(CodeIncompatibleVersion, "the plugins of the chain have no CNI version in common")
	}
	return versionDocument(inv.Config, common)
}

// callAll runs all handlers and joins the errors.
func (c chained) callAll(ctx context.Context, inv Invocation, handlers iter.Seq2[int, Handler]) error {
	var errs []error
	for _, h := range handlers {
		if h == nil {
			continue
		}
		_, err := call(ctx, h, inv)
		errs = append(errs, err)
	}
	return joinErrors(errs...)
}

// add gives each handler the result of the one before as its prevResult. If one fails, add rolls the chain back.
func (c chained) add(ctx context.Context, inv Invocation, e envelope) ([]byte, error) {
	var result json.RawMessage // from the last handler that succeeded
	request := func() Invocation {
		inv := inv
		if result != nil {
			inv.Config = document.MemoOf(ctx).Encode(e.members.With("prevResult", result))
		}
		return inv
	}

	for i, h := range c {
		out, refused, err := attach(ctx, h, request(), e.version)
		if err == nil {
			result = out
			continue
		}

		toUndo := i + 1 // a broken handler may have left resources behind
		if refused {
			toUndo = i
		}
		return nil, c.undo(ctx, toUndo, request(), err)
	}
	return result, nil
}

// attach runs the ADD of one handler and returns its result in the given version. refused
// is true if the handler refused the request, and false if the chain cannot use its
// result.
func attach(ctx context.Context, h Handler, inv Invocation, version string) (out []byte, refused bool, err error) {
	out, refused, err = callHandler(ctx, h, inv)
	if err == nil {
		out, err = convertResult(document.MemoOf(ctx), out, version)
	}
	if err == nil && ctx.Err() != nil {
		err = Errorf(CodeTryAgain, "ADD was canceled before it was done: %w", context.Cause(ctx))
	}
	return out, refused, err
}

// undo runs DEL for the first n handlers in reverse order. It returns the error of the
// ADD, extended by the steps that could not be undone.
func (c chained) undo(ctx context.Context, n int, inv Invocation, cause error) error {
	inv.Command = CommandDel
	var steps []undoStep
	for i, h := range c[:n] {
		steps = append(steps, undoStep{"ADD of " + c.name(i), func(ctx context.Context) error {
			_, err := call(ctx, h, inv)
			return err
		}})
	}
	return rollBack(ctx, cause, steps, inv.logger())
}

func (c chained) name(i int) string { return fmt.Sprintf("plugin %d of %d", i+1, len(c)) }

// call runs a handler and turns a panic or an invalid answer into an error.
func call(ctx context.Context, h Handler, inv Invocation) ([]byte, error) {
	out, _, err := callHandler(ctx, h, inv)
	return out, err
}

// callHandler is like call, but also reports whether the handler itself returned the error.
func callHandler(ctx context.Context, h Handler, inv Invocation) (out []byte, refused bool, err error) {
	err = recoverPanic(inv.logger(), func() (err error) {
		out, err = h.Handle(ctx, inv)
		refused = err != nil
		return err
	})
	if err != nil {
		return nil, refused, err
	}

	if inv.Command == "" {
		return nil, false, nil
	}
	return out, false, checkDocument(out, inv.Command)
}

// convertResult converts a result document to the given version. It keeps the original text
// if the document already has that version.
func convertResult(memo *document.Memo, out []byte, version string) ([]byte, error) {
	result, err := takeOver(memo, out, version)
	if err != nil {
		return nil, Errorf(CodeDecode, "read the result of an ADD: %w", err)
	}
	if result.CNIVersion != version {
		return handOver(memo, result, version)
	}

	d, err := readObject(memo, out)
	if err != nil {
		return nil, err
	}
	return d.With("cniVersion", ordered.Quote(version)).Encode(), nil
}

// joinErrors joins errors that each have their own code; nil for no errors. Equal errors are
// reported once.
func joinErrors(all ...error) error {
	var errs []error
	for _, err := range all {
		if err != nil && !slices.ContainsFunc(errs, func(e error) bool { return e.Error() == err.Error() }) {
			errs = append(errs, err)
		}
	}

	if len(errs) == 0 {
		return nil
	}
	if len(errs) == 1 {
		return errs[0]
	}

	code := codeOf(errs[0])
	if slices.ContainsFunc(errs, func(err error) bool { return codeOf(err) == CodeLimitedConnectivity }) {
		code = CodeLimitedConnectivity
	}
	return Errorf(code, "%w", errors.Join(errs...))
}

package chain

import (
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/cnikit/cnikit/cni"
)

var (
	// ErrNotAttached reports an attachment that is not in the cache: it was never added, or has been deleted.
	ErrNotAttached = errors.New("no such attachment")
	// ErrAttached reports an attachment that already exists; run DEL before another ADD.
	ErrAttached = errors.New("already attached")
	// ErrDamaged reports a cache file that cannot be used; DEL works without it and removes it.
	ErrDamaged = errors.New("cached attachment damaged")
	// ErrIncomplete reports an attachment whose ADD is running, was killed, or could not be undone.
	// DEL, GC and the next ADD remove its remains.
	ErrIncomplete = errors.New("the ADD has not finished")
)

// PluginError names the plugin of a network that failed, and its command. errors.As finds the plugin's own [cni.Error]
// in it; errors.Is finds [cni.ErrPluginNotFound].
type PluginError struct {
	Command cni.Command
	Network string
	Plugin  string // type
	Index   int    // position in the list, from 0
	Err     error

	// Code is the code that the plugin reported, or else the code that [cni.AsError] gives to Err.
	Code cni.Code
	// ExitStatus is the status of the process that failed: -1 if a signal killed it, 0 if the failure does not come
	// from a process.
	ExitStatus int
	// Stderr has the last 2 KiB of the standard error of that process.
	Stderr string
}

// failure describes an error of the i-th plugin.
func (l *List) failure(command cni.Command, i int, err error) *PluginError {
	e := &PluginError{
		Command: command, Network: l.Name, Plugin: l.Plugins[i].Type, Index: i, Err: err, Code: cni.AsError(err).Code,
	}
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		e.ExitStatus = exit.ExitCode()
		e.Stderr = string(exit.Stderr)
	}
	return e
}

func (e *PluginError) Error() string {
	return fmt.Sprintf("%s network %s: plugin %s (plugins[%d]): %v", e.Command, e.Network, e.Plugin, e.Index, e.Err)
}

func (e *PluginError) Unwrap() error { return e.Err }

// As lets [errors.As] find a [*types.Error] with Code even if the plugin has reported none, as after a timeout.
func (e *PluginError) As(target any) bool {
	theirs, ok := target.(**types.Error)
	hasCode := e.Code != 0 && e.Code != cni.CodeInternal
	if !ok || !hasCode {
		return false
	}

	if !errors.As(e.Err, theirs) {
		*theirs = types.NewError(uint(e.Code), e.Error(), "")
	}
	return true
}

// RollbackError reports an ADD that failed and could not be undone completely: resources may remain until a DEL of the
// attachment succeeds. If the rollback succeeds, the ADD returns only its first error.
type RollbackError struct {
	Err    error          // the failure of the ADD
	Remain []*PluginError // the plugins whose DEL failed, in the order they were tried
}

func (e *RollbackError) Error() string {
	var plugins []string
	for _, r := range e.Remain {
		plugins = append(plugins, fmt.Sprintf(" %s (plugins[%d]: %v)", r.Plugin, r.Index, r.Err))
	}
	return fmt.Sprintf("%v; the rollback could not undo%s; "+
		"their resources may remain until a DEL of the attachment succeeds", e.Err, strings.Join(plugins, ","))
}

// Unwrap returns the failure of the ADD, then the failures of the rollback.
func (e *RollbackError) Unwrap() []error {
	all := []error{e.Err}
	for _, r := range e.Remain {
		all = append(all, r)
	}
	return all
}

// errNoAnswer is in the error of a call that reached Runner.Timeout.
var errNoAnswer = errors.New("no answer")

// asksForRetry reports whether a plugin answered with code 11. A plugin that we stopped at its deadline may report the
// same code, but that does not count.
func asksForRetry(err error) bool {
	var reported *cni.Error
	return errors.As(err, &reported) && reported.Code == cni.CodeTryAgain && !errors.Is(err, errNoAnswer)
}

// causeMayPass reports whether a failure is known to have a passing cause: code 5 or 11, a timeout or a signal.
func causeMayPass(e *PluginError) bool {
	killed := e.ExitStatus < 0 && !refusesConfig(e)
	return killed || e.Code == cni.CodeTryAgain || e.Code == cni.CodeIO
}

// refusesConfig reports whether a plugin is missing or does not accept its configuration.
func refusesConfig(e *PluginError) bool {
	return e.Code == cni.CodeIncompatibleVersion || e.Code == cni.CodeUnsupportedField || e.Code == cni.CodeInvalidConfig
}

// busy reports whether a plugin did not start because its file is open for writing.
func busy(err error) bool {
	var reported *cni.Error
	return errors.Is(err, syscall.ETXTBSY) && !errors.As(err, &reported)
}

// unstarted reports whether a plugin could not be executed. The error of a plugin that ran but could not execute its
// delegate does not match.
func unstarted(err error) bool { return errors.Is(err, cni.ErrPluginNotFound) || busy(err) }

func joinPluginErrors(failed []*PluginError) error {
	errs := make([]error, len(failed))
	for i, e := range failed {
		errs[i] = e
	}
	return errors.Join(errs...)
}

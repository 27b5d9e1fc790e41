package fromskel

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/containernetworking/cni/pkg/skel"
	"github.com/containernetworking/cni/pkg/types"
	"github.com/containernetworking/cni/pkg/version"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/callbacks"
)

// Main replaces skel.PluginMainFuncs, running the callbacks through [Plugin]. It is the
// whole main function of a program: it serves one call and exits. Unlike skel, it never
// returns, so the deferred calls of its caller do not run.
func Main(funcs skel.CNIFuncs, versions version.PluginInfo, about string) {
	cni.Main(Plugin[struct{}](funcs, versions, about).Handler())
}

// Plugin returns a plugin whose functions run the callbacks. It has the same arguments
// as skel.PluginMainFuncs.
//
// C is the configuration type for functions that replace callbacks; use struct{} if
// there are none. A configuration that does not decode into C is refused before an
// ADD, CHECK or STATUS callback runs.
//
// A nil callback leaves its function nil, and the plugin returns an error for the
// command, where skel returns success: set the function, for example to cni.NoState.
// Versions that package cni does not support are omitted; nil stands for all supported
// versions. AllowHostNetNS is set if the environment variable CNI_NETNS_OVERRIDE is set
// as skel requires; Type is the name of the executable.
//
// When an ADD fails although its callback succeeded, because it did not print a result
// or the request was canceled, the callback of DEL runs.
func Plugin[C any](funcs skel.CNIFuncs, versions version.PluginInfo, about string) cni.Plugin[C] {
	supported := commonVersions(versions)
	p := cni.Plugin[C]{
		Type:           filepath.Base(os.Args[0]),
		About:          about,
		Del:            wrapDel[C](funcs.Del, supported),
		Check:          wrapCallback[C](funcs.Check, supported),
		Status:         wrapCallback[C](funcs.Status, supported),
		GC:             wrapCallback[C](funcs.GC, supported),
		Versions:       supported,
		AllowHostNetNS: overridden(os.Getenv("CNI_NETNS_OVERRIDE")),
	}

	if funcs.Add != nil {
		p.Add = func(ctx context.Context, r *cni.Request[C]) (*cni.Result, error) {
			return add(ctx, r, callOf(ctx, r, supported), funcs)
		}
	}
	return p
}

// callback is a function that skel calls for a command.
type callback = func(*skel.CmdArgs) error

// wrapCallback adapts a callback to a function of [cni.Plugin]. A nil callback stays nil.
func wrapCallback[C any](fn callback, supported []string) func(context.Context, *cni.Request[C]) error {
	if fn == nil {
		return nil
	}
	return func(ctx context.Context, r *cni.Request[C]) error {
		return withCallbackLock(ctx, func() error { return run(callOf(ctx, r, supported), fn) })
	}
}

// add runs the callback of an ADD and reads the result from its output.
func add[C any](ctx context.Context, r *cni.Request[C], c call, funcs skel.CNIFuncs) (*cni.Result, error) {
	var printed []byte
	err := withCallbackLock(ctx, func() (err error) {
		c.history.Deleted = nil // there is something to delete again
		printed, err = captureStdout(func() error { return run(c, funcs.Add) })
		return err
	})
	if err != nil {
		forwardOutput(printed)
		return nil, err
	}

	if funcs.Del != nil {
		r.Undo("ADD of the callback", func(ctx context.Context) error {
			undo := c
			undo.command = cni.CommandDel
			return withCallbackLock(ctx, func() error { return run(undo, funcs.Del) })
		})
	}

	document, rest, err := findResult(printed)
	forwardOutput(rest)
	if err != nil {
		return nil, err
	}

	result, err := cni.ParseResult(document, r.CNIVersion)
	if err != nil {
		return nil, cni.Errorf(cni.CodeInternal, "the Add callback printed a bad result: %w", err)
	}
	return result, nil
}

// forwardOutput writes captured text that is not a result to standard output, where the
// callback meant it to go.
func forwardOutput(text []byte) {
	text = bytes.TrimSpace(text)
	if len(text) > 0 {
		_, _ = fmt.Fprintf(os.Stdout, "%s\n", text)
	}
}

// commonVersions returns the versions that both the callbacks and package cni support.
func commonVersions(info version.PluginInfo) []string {
	if info == nil {
		return cni.SupportedVersions()
	}

	listed := info.SupportedVersions()
	both := slices.DeleteFunc(slices.Clone(listed), func(version string) bool {
		return !slices.Contains(cni.SupportedVersions(), version)
	})
	if len(both) == 0 {
		return listed // the plugin will reject these and say why
	}
	return both
}

// overridden reads CNI_NETNS_OVERRIDE as skel does.
func overridden(value string) bool { return value == "1" || strings.ToUpper(value) == "TRUE" }

// call is a request in the form that a skel callback expects.
type call struct {
	command cni.Command
	args    skel.CmdArgs
	history *callbacks.History
}

// callOf converts a request to skel's arguments. supported lists the versions that the callbacks support.
func callOf[C any](ctx context.Context, r *cni.Request[C], supported []string) call {
	args := skel.CmdArgs{
		ContainerID:   r.ContainerID,
		Netns:         r.NetNS.Path,
		IfName:        r.IfName,
		Args:          r.Args.String(),
		Path:          strings.Join(r.Path, string(os.PathListSeparator)),
		NetnsOverride: os.Getenv("CNI_NETNS_OVERRIDE"),
		StdinData:     stdinFor(r, supported),
	}
	if r.NetNS.Gone {
		args.Netns = ""
	}
	return call{r.Command, args, callbacks.HistoryOf(ctx)}
}

// callbackLock is held while a callback runs. It guards standard output and the environment of
// the process, which all plugins in it share.
var callbackLock = make(chan struct{}, 1)

// withCallbackLock calls fn when no other callback runs.
func withCallbackLock(ctx context.Context, fn func() error) error {
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("run callback: %w", err)
	}

	select {
	case callbackLock <- struct{}{}:
	case <-ctx.Done():
		return fmt.Errorf("wait for another callback in this process: %w", context.Cause(ctx))
	}
	defer func() { <-callbackLock }()

	return fn()
}

// run calls a callback with the same environment as in a process of its own. The caller
// holds callbackLock.
//
// During and after the call, a variable that was not set is empty, which is equivalent
// in the protocol: each Unsetenv would leave a permanent gap in the environment.
func run(c call, fn callback) error {
	for _, v := range []struct{ key, value string }{
		{"CNI_COMMAND", string(c.command)},
		{"CNI_CONTAINERID", c.args.ContainerID},
		{"CNI_NETNS", c.args.Netns},
		{"CNI_IFNAME", c.args.IfName},
		{"CNI_ARGS", c.args.Args},
		{"CNI_PATH", c.args.Path},
	} {
		before := os.Getenv(v.key)
		if before == v.value {
			continue
		}

		if err := os.Setenv(v.key, v.value); err != nil {
			return cni.Errorf(cni.CodeInvalidEnvironment, "%s=%q is not a valid environment variable: %w", v.key, v.value, err)
		}
		defer os.Setenv(v.key, before) //nolint:errcheck // it stood there before
	}

	recordLocks := handOverLocks(c.history)
	defer recordLocks()

	args := c.args
	return convertError(fn(&args))
}

// stdinFor returns the configuration for a callback: the configuration of the request,
// with a prevResult that version.ParsePrevResult reads. If the callback does not
// support the version, which a DEL may have, the configuration gets the newest version
// that the callback supports.
func stdinFor[C any](r *cni.Request[C], supported []string) []byte {
	var members map[string]json.RawMessage
	if json.Unmarshal(r.RawConfig, &members) != nil {
		return r.RawConfig
	}

	version, changed := r.CNIVersion, false
	if !slices.Contains(supported, version) && len(supported) > 0 {
		version, changed = newest(supported), true
		members["cniVersion"] = json.RawMessage(`"` + version + `"`)
	}

	if raw := members["prevResult"]; raw != nil && string(raw) != "null" {
		switch {
		case r.PrevResult == nil && !skelReads(raw, version):
			delete(members, "prevResult")
			changed = true
		case r.PrevResult != nil && r.PrevResult.CNIVersion != version:
			converted, err := r.PrevResult.Encode(version)
			if err != nil {
				r.Log.Warn("prevResult is passed on unchanged", "error", err)
				break
			}
			members["prevResult"] = converted
			changed = true
		}
	}

	if !changed {
		return r.RawConfig
	}
	config, err := json.Marshal(members)
	if err != nil {
		return r.RawConfig
	}
	return config
}

// skelReads reports whether version.ParsePrevResult accepts a prevResult. It is more lenient than package cni, for
// example about an interface index, and a DEL callback may need the rest to clean up.
func skelReads(prevResult json.RawMessage, cniVersion string) bool {
	conf := types.NetConf{CNIVersion: cniVersion}
	return json.Unmarshal(prevResult, &conf.RawPrevResult) == nil && version.ParsePrevResult(&conf) == nil
}

func newest(supported []string) string {
	all := cni.SupportedVersions()
	return slices.MaxFunc(supported, func(a, b string) int { return slices.Index(all, a) - slices.Index(all, b) })
}

// convertError keeps the code, message and details of a callback's error. A nil *types.Error in
// an error interface counts as nil, as in skel: callbacks often return such a pointer.
func convertError(err error) error {
	if _, ours := err.(*cni.Error); ours { //nolint:errorlint // a wrapped one has a message of its own
		return err // errors.As would match it too, and its details would end up in its message
	}

	var theirs *types.Error
	if !errors.As(err, &theirs) {
		return err
	}
	if theirs == nil {
		return nil
	}

	e := cni.Errorf(cni.Code(theirs.Code), "%w", err)
	if err == error(theirs) { //nolint:errorlint // a wrapped error has a message of its own
		e.Msg, e.Details = theirs.Msg, theirs.Details
	}
	return e
}

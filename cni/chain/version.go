package chain

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/document"
)

const (
	firstVersion     = "0.1.0" // the version of a configuration without a version
	versionWithCheck = "0.4.0" // CHECK, and prevResult on DEL
	versionWithGC    = "1.1.0" // STATUS, GC, cniVersions
)

const (
	versionsDir = "versions"
	// versionTimeout limits VERSION, which does no work and whose failure is tolerated.
	versionTimeout = 10 * time.Second
)

// atLeast reports whether version, which package cni must support, is not older than oldest.
func atLeast(version, oldest string) bool {
	supported := cni.SupportedVersions()
	return slices.Index(supported, version) >= slices.Index(supported, oldest)
}

// common returns the versions of a that are also in b, in the order of a.
func common(a, b []string) []string {
	return slices.DeleteFunc(slices.Clone(a), func(v string) bool { return !slices.Contains(b, v) })
}

// Negotiate returns the version that an ADD would use: the highest of l.CNIVersions that all plugins list in their
// answers to VERSION. If no version remains, the error is a [PluginError] with cni.CodeIncompatibleVersion. The "ipam"
// and "delegate" plugins lower the version but never cause that error, because their caller may have them built in.
// A plugin that does not answer is ignored, and plugins are not asked if the list has only one version.
//
// On Linux, answers stay in the cache directory until the plugin's file in Path or the calling program changes, or the
// plugin refuses a version. Plugins without such a file are asked every time, and so are built-in plugins, unless an
// Executor of your own wraps them.
func (r Runner) Negotiate(ctx context.Context, l *List) (string, error) {
	if err := checkList(l); err != nil {
		return "", fmt.Errorf("negotiate version: %w", err)
	}

	l, err := r.run(l, l.call()).negotiate(ctx)
	if err != nil {
		return "", err
	}
	return l.Version(), nil
}

// negotiate returns the list in the selected version.
func (x run) negotiate(ctx context.Context) (*List, error) {
	left := x.list.CNIVersions
	if len(left) == 1 {
		return x.list, nil
	}

	var delegates []string
	for i, plugin := range x.list.Plugins {
		var err error
		if left, err = narrow(left, x.versionsOr(ctx, plugin.Type, left)); err != nil {
			x.forgetVersions(x.list.Plugins[:i+1]...)
			return nil, x.list.failure(cni.CommandVersion, i, err)
		}
		delegates = append(delegates, plugin.delegates()...)
	}

	// A delegate may be built into its caller, so it can lower the version but never cause an error.
	for _, plugin := range delegates {
		left, _ = narrow(left, x.versionsOr(ctx, plugin, left))
	}

	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("negotiate version of network %s: %w", x.list.Name, err)
	}
	return x.list.withVersion(left[0]), nil
}

// forCleanup returns x with the negotiated version. If negotiation fails, cleanup goes ahead with the highest version.
func (x run) forCleanup(ctx context.Context) run {
	if l, err := x.negotiate(ctx); err == nil {
		x.list = l
	}
	return x
}

// narrow returns the versions in left that a plugin supports. If no version remains, it returns left and an error.
func narrow(left, supported []string) ([]string, error) {
	if both := common(left, supported); len(both) > 0 {
		return both, nil
	}
	return left, cni.Errorf(cni.CodeIncompatibleVersion,
		"supports CNI %s, but the configuration and the plugins before it need one of %s; "+
			"update the plugin, or add a common version to cniVersions",
		document.Short(strings.Join(supported, ", ")), strings.Join(left, ", "))
}

// versionsOr returns the versions of a plugin, or the assumed ones if it does not answer.
func (x run) versionsOr(ctx context.Context, plugin string, assumed []string) []string {
	versions, err := x.versions(ctx, plugin)
	if err == nil {
		return versions
	}
	if !errors.Is(err, cni.ErrPluginNotFound) {
		x.Log.Warn("plugin does not answer VERSION", "plugin", plugin, "error", err)
	}
	return assumed
}

// answer is the stored answer of an executable to VERSION.
type answer struct {
	Executable disk.Identity `json:"executable"`
	Versions   []string      `json:"supportedVersions"`

	// Runtime is the program that asked. An Executor that wraps a cni.Builtin hides it from us, so the answer may
	// have come from that program instead of the file.
	Runtime disk.Identity `json:"runtime"`
}

func (r Runner) answerFile(plugin string) string {
	return filepath.Join(r.dir(versionsDir), shortName(url.QueryEscape(plugin))+suffix)
}

// versions returns the stored answer of a plugin, or asks the plugin and stores its answer.
func (x run) versions(ctx context.Context, plugin string) ([]string, error) {
	id, ok := x.identify(plugin) // first, so that an old executable's answer is never stored for its replacement
	if !ok {
		return x.askVersions(ctx, plugin)
	}

	path, program := x.answerFile(plugin), runningProgram()
	if stored := readAnswer(path); stored.Executable == id && stored.Runtime == program && len(stored.Versions) > 0 {
		return stored.Versions, nil
	}

	versions, err := x.askVersions(ctx, plugin)
	if err != nil {
		return nil, err
	}

	data, _ := json.Marshal(answer{id, versions, program}) // numbers and strings always encode
	if err = makeDir(filepath.Dir(path)); err == nil {
		err = writeFile(path, data)
	}
	if err != nil {
		x.Log.Warn("cannot cache the plugin's VERSION response", "plugin", plugin, "error", err)
	}
	return versions, nil
}

// readAnswer returns the zero answer if the file is missing or damaged.
func readAnswer(path string) answer {
	var stored answer
	data, err := os.ReadFile(path)
	if err != nil || json.Unmarshal(data, &stored) != nil {
		return answer{}
	}
	return stored
}

// runningProgram returns the identity of this process's executable, or the zero Identity.
func runningProgram() (id disk.Identity) {
	if info, err := os.Stat("/proc/self/exe"); err == nil {
		id, _ = disk.Identify(info)
	}
	return id
}

// forgetVersions removes the stored answers of plugins and their delegates. The versions of a script or a shim can
// change even if its file does not.
func (r Runner) forgetVersions(plugins ...Plugin) {
	for _, plugin := range plugins {
		for _, name := range typesIn(plugin.config) {
			_ = os.Remove(r.answerFile(name)) // it may be absent
		}
	}
}

// identify returns the identity of a plugin's executable, if it has one.
func (x run) identify(plugin string) (disk.Identity, bool) {
	if path, err := cni.FindPlugin(plugin, x.Path); err == nil && !builtIn(x.Executor, plugin) {
		if info, err := os.Stat(path); err == nil {
			return disk.Identify(info)
		}
	}
	return disk.Identity{}, false
}

func builtIn(executor cni.Executor, plugin string) bool {
	switch executor := executor.(type) {
	case cni.Builtin:
		return executor[plugin] != nil
	case cni.Executors:
		return slices.ContainsFunc(executor, func(inner cni.Executor) bool { return builtIn(inner, plugin) })
	}
	return false
}

// askVersions runs a plugin's VERSION command, bypassing the stored answer.
func (x run) askVersions(ctx context.Context, plugin string) ([]string, error) {
	x = x.Runner.run(x.list, x.list.call())
	if x.Timeout < 0 || x.Timeout > versionTimeout {
		x.Timeout = versionTimeout
	}

	var got struct{ SupportedVersions []string }
	err := x.observe(ctx, cni.CommandVersion, plugin, func(ctx context.Context) error {
		out, err := x.execute(ctx, plugin, cni.CommandVersion, fmt.Appendf(nil, `{"cniVersion":%q}`, x.list.Version()))
		if err == nil && (json.Unmarshal(out, &got) != nil || len(got.SupportedVersions) == 0) {
			err = fmt.Errorf("the answer %q lacks a list of supportedVersions", document.Short(string(out)))
		}
		return err
	})
	return got.SupportedVersions, err
}

package nodeagent

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/reconcile"
)

// containerd runs a plugin of the type loopback for each pod. The name belongs to the reference plugins, so ours is only a
// fallback. It has a record of its own, because earlier agents would remove it, or fail at uninstall after it was replaced.
const (
	loopbackType  = "loopback"
	loopbackOwner = programName + "-loopback"
)

func loopbackFeature() feature {
	return feature{start: startLoopback, uninstall: removeLoopback}
}

// newLoopback returns the target that installs a file of -executables as loopback.
func (o options) newLoopback(source string) (*install.Executables, error) {
	return install.NewExecutables(loopbackType, o.binDir, install.ExecutablesOptions{
		From: o.executables, Names: []string{loopbackType}, Sources: map[string]string{loopbackType: source},
		Fallback: true, Owner: loopbackOwner, Phase: executablesPhase,
	})
}

// loopbackSource returns the file of -executables that is the plugin under the name loopback, or "". It reads the text that a
// plugin prints without CNI_COMMAND, because an earlier cnikit-bridge answers VERSION under any name.
func (o options) loopbackSource(ctx context.Context) string {
	if o.binDir == "" {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	for _, name := range []string{"cnikit-loopback", bridgeType} {
		cmd := exec.CommandContext(ctx, filepath.Join(o.executables, name))
		cmd.Args[0], cmd.Env = loopbackType, []string{}
		if said, _ := cmd.CombinedOutput(); bytes.Contains(said, []byte(loopback.Plugin().About)) {
			return name
		}
	}
	return ""
}

// installLoopback returns an error only if the directory still lacks the plugin.
func (o options) installLoopback(ctx context.Context) error {
	source := o.loopbackSource(ctx)
	if source == "" {
		return o.missingLoopback()
	}
	target, err := o.newLoopback(source)
	if err == nil {
		err = target.Install(ctx)
	}
	if missing := o.missingLoopback(); missing != nil {
		return errors.Join(missing, err)
	}
	return nil
}

// startLoopback does not make the conflist depend on the plugin, because other runtimes work without it.
func startLoopback(a *agent) (hooks, error) {
	o := a.opts
	h := hooks{name: loopbackType, warnings: func() []string { return causes(o.missingLoopback()) }}
	source := o.loopbackSource(context.Background())
	if source == "" {
		return h, nil
	}
	target, err := o.newLoopback(source)
	if err != nil {
		return hooks{}, err
	}
	h.targets = []reconcile.Target{target}
	h.files = map[string]func(){filepath.Join(o.binDir, loopbackType): func() { a.engine.Trigger(target) }}
	h.warnings = func() []string {
		missing := o.missingLoopback()
		for _, t := range a.engine.Status().Targets {
			switch {
			case t.Name != target.Name() || missing == nil:
			case len(t.Failing) > 0:
				return []string{fmt.Sprintf("%v: %v", missing, t.Failing[0].Err)}
			case t.Converged && hasFile(o.binDir, loopbackType): // otherwise the next round installs it
				return causes(missing)
			}
		}
		return nil
	}
	return h, nil
}

// missingLoopback returns an error if the runtime finds our plugins, and may need a loopback that it does not find.
func (o options) missingLoopback() error {
	runtime, dirs := findRuntime("/"), o.pluginDirs()
	if runtime.file != "" && !runtime.runsLoopback || !hasPlugin("/", dirs, bridgeType) {
		return nil
	}
	if slices.Contains(runtime.binDirs, o.binDir) {
		dirs = runtime.binDirs
	}
	if hasPlugin("/", dirs, loopbackType) {
		return nil
	}
	return lacksLoopback(dirs)
}

func lacksLoopback(dirs []string) error {
	return fmt.Errorf("%s lacks an executable plugin loopback, without which containerd cannot start pods; run %s install, or install the reference plugins",
		cell(dirs), programName)
}

// removeLoopback leaves the plugin while the runtime has another network, whose installer may have omitted its own loopback
// because of ours.
func removeLoopback(ctx context.Context, o options) error {
	if o.binDir == "" {
		return nil
	}
	o.executables = "/" // nothing is copied, so any directory is valid
	target, err := o.newLoopback(loopbackType)
	if err != nil {
		return err
	}
	others, err := o.hasOtherNetworks()
	if err != nil {
		return err
	}
	if others {
		return target.Disown(ctx)
	}
	return target.Cleanup(ctx)
}

func (o options) hasOtherNetworks() (bool, error) {
	entries, err := os.ReadDir(o.confDir)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return isNetworkFile(e) && e.Name() != o.conflist }), err
}

func hasFile(dir, name string) bool {
	_, err := os.Lstat(filepath.Join(dir, name))
	return err == nil
}

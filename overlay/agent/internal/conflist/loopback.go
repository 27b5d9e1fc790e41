package conflist

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// containerd runs a plugin of the type loopback for each pod. The name belongs to the reference plugins, so ours is
// only a fallback. It has a record of its own, because earlier agents would remove it, or fail at uninstall after it
// was replaced.

// newLoopback returns the target that installs a file of -executables as loopback.
func (s Settings) newLoopback(source string) (*install.Executables, error) {
	return install.NewExecutables(LoopbackType, s.BinDir, install.ExecutablesOptions{
		From: s.From, Names: []string{LoopbackType}, Sources: map[string]string{LoopbackType: source},
		Fallback: true, Owner: s.Program + "-loopback", Phase: executablesPhase,
	})
}

// loopbackSource returns the file of -executables that is the plugin under the name loopback, or "". It reads the text
// that a plugin prints without CNI_COMMAND, because an earlier cnikit-bridge answers VERSION under any name.
func (s Settings) loopbackSource(ctx context.Context) string {
	if s.BinDir == "" {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()
	for _, name := range []string{"cnikit-loopback", BridgeType, PTPType} {
		cmd := exec.CommandContext(ctx, filepath.Join(s.From, name))
		cmd.Args[0], cmd.Env = LoopbackType, []string{}
		if output, _ := cmd.CombinedOutput(); bytes.Contains(output, []byte(loopback.Plugin().About)) {
			return name
		}
	}
	return ""
}

// installLoopback returns an error only if the directory still lacks the plugin.
func (s Settings) installLoopback(ctx context.Context) error {
	var err error
	if source := s.loopbackSource(ctx); source != "" {
		var target *install.Executables
		if target, err = s.newLoopback(source); err == nil {
			err = target.Install(ctx)
		}
	}
	if missing := s.MissingLoopback(); missing != nil {
		return errors.Join(missing[0], err)
	}
	return nil
}

// loopbackFindings returns the fault that the next round of the engine does not repair.
func (k *Keeper) loopbackFindings(engine reconcile.Status) reconcile.Findings {
	missing := k.MissingLoopback()
	if k.loopback == nil || missing == nil {
		return missing
	}
	for _, t := range engine.Targets {
		switch {
		case t.Name != k.loopback.Name():
		case len(t.Failing) > 0:
			missing[0].Fix += ": " + t.Failing[0].Err.Error()
			return missing
		case t.Converged && host.HasFile(k.BinDir, LoopbackType):
			return missing
		}
	}
	return nil
}

// MissingLoopback returns a warning if the runtime finds our plugins, and may need a loopback that it does not find.
func (s Settings) MissingLoopback() reconcile.Findings {
	runtime, dirs := host.FindRuntime("/"), s.pluginDirs()
	if runtime.File != "" && !runtime.RunsLoopback || !s.Installed("/", dirs) {
		return nil
	}
	if slices.Contains(runtime.BinDirs, s.BinDir) {
		dirs = runtime.BinDirs
	}
	if host.HasPlugin("/", dirs, LoopbackType) {
		return nil
	}
	return reconcile.Findings{s.LacksLoopback(dirs)}
}

// LacksLoopback returns the finding for directories without the plugin.
func (s Settings) LacksLoopback(dirs []string) reconcile.Finding {
	return reconcile.Finding{
		Code: codeLoopbackMissing, Subject: LoopbackType,
		Message: text.Cell(dirs) + " lacks an executable plugin loopback, without which containerd cannot start pods",
		Fix:     "run " + s.Program + " install, or install the reference plugins",
	}
}

// RemoveLoopback leaves the plugin while the runtime has another network, whose installer may have omitted its own
// loopback because of ours.
func (s Settings) RemoveLoopback(ctx context.Context) error {
	if s.BinDir == "" {
		return nil
	}
	s.From = "/" // nothing is copied, so any directory is valid
	target, err := s.newLoopback(LoopbackType)
	if err != nil {
		return err
	}
	entries, err := os.ReadDir(s.Dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return isNetworkFile(e) && e.Name() != s.Name }) {
		return target.Disown(ctx)
	}
	return target.Cleanup(ctx)
}

package conflist

import (
	"bytes"
	"context"
	"errors"
	"fmt"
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
		if said, _ := cmd.CombinedOutput(); bytes.Contains(said, []byte(loopback.Plugin().About)) {
			return name
		}
	}
	return ""
}

// installLoopback returns an error only if the directory still lacks the plugin.
func (s Settings) installLoopback(ctx context.Context) error {
	source := s.loopbackSource(ctx)
	if source == "" {
		return s.MissingLoopback()
	}
	target, err := s.newLoopback(source)
	if err == nil {
		err = target.Install(ctx)
	}
	if missing := s.MissingLoopback(); missing != nil {
		return errors.Join(missing, err)
	}
	return nil
}

// loopbackWarnings returns the fault that the next round of the engine does not repair.
func (k *Keeper) loopbackWarnings(engine reconcile.Status) []string {
	missing := k.MissingLoopback()
	if k.loopback == nil || missing == nil {
		return text.Causes(missing)
	}
	for _, t := range engine.Targets {
		switch {
		case t.Name != k.loopback.Name():
		case len(t.Failing) > 0:
			return []string{fmt.Sprintf("%v: %v", missing, t.Failing[0].Err)}
		case t.Converged && host.HasFile(k.BinDir, LoopbackType):
			return text.Causes(missing)
		}
	}
	return nil
}

// MissingLoopback returns an error if the runtime finds our plugins, and may need a loopback that it does not find.
func (s Settings) MissingLoopback() error {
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
	return s.LacksLoopback(dirs)
}

// LacksLoopback returns the error for directories without the plugin.
func (s Settings) LacksLoopback(dirs []string) error {
	return fmt.Errorf("%s lacks an executable plugin loopback, without which containerd cannot start pods; "+
		"run %s install, or install the reference plugins",
		text.Cell(dirs), s.Program)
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
	others, err := s.hasOtherNetworks()
	if err != nil {
		return err
	}
	if others {
		return target.Disown(ctx)
	}
	return target.Cleanup(ctx)
}

package conflist

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/reconcile"
)

// The phases of the targets. They follow the data path and package repair.
const (
	executablesPhase = 9
	conflistPhase    = 10
)

// CheckExecutables returns an error if the directory lacks the plugins, such as the directory of an
// agent that was built alone.
func (s Settings) CheckExecutables() error {
	if s.BinDir == "" {
		return nil
	}
	var lacks []string
	for _, name := range s.bundled {
		if _, err := os.Stat(filepath.Join(s.From, name)); errors.Is(err, fs.ErrNotExist) {
			lacks = append(lacks, name)
		}
	}
	if len(lacks) == 0 {
		return nil
	}
	return cli.Invalid("-executables", s.From, "lacks "+strings.Join(lacks, " and "),
		"give the directory that has the plugins")
}

// Explain adds the flag that replaces a foreign executable to an error.
func (s Settings) Explain(err error) error {
	if !errors.Is(err, install.ErrForeign) {
		return err
	}
	if s.Plugin != "bridge" {
		return fmt.Errorf("%w (%s install -replace -plugin=%s does)", err, s.Program, s.Plugin)
	}
	return fmt.Errorf("%w (%s install -replace does)", err, s.Program)
}

// newExecutables returns the target for the plugins in the directory from which runtimes execute them.
func (s Settings) newExecutables() (*install.Executables, error) {
	e, err := install.NewExecutables("executables", s.BinDir, install.ExecutablesOptions{
		From: s.From, Names: s.bundled, Yielding: s.replaceable, Replace: s.Replace, Owner: s.Program,
		Plugins: true, Phase: executablesPhase,
	})
	var field *cni.FieldError
	if errors.As(err, &field) {
		if flag, ok := map[string]string{"dir": "-bin-dir", "from": "-executables"}[field.Key]; ok {
			return nil, cli.Invalid(flag, field.Value, field.Reason, field.Fix)
		}
	}
	return e, err
}

// Install puts the plugins on the host, and with Pod CIDRs a conflist. It writes the conflist last, because the
// runtime executes the plugins as soon as the conflist exists.
func (s Settings) Install(ctx context.Context, podCIDRs []netip.Prefix, mtu int, log *slog.Logger) error {
	if len(podCIDRs) > 0 && !s.Replace {
		if err := s.Foreign(); err != nil {
			return fmt.Errorf("nothing is installed: %w; remove it, use another name (-conflist), "+
				"or let it be replaced (-replace)", err)
		}
	}
	if err := s.installPlugins(ctx); err != nil {
		return err
	}
	log.Info("plugins are in place", "directory", s.BinDir, "names", s.bundled)
	if err := s.installLoopback(ctx); err != nil { // other runtimes work without it
		log.Warn("the plugin loopback is not installed", "reason", err)
	}
	if len(podCIDRs) == 0 {
		return nil
	}
	content, err := s.Render(podCIDRs, mtu)
	if err != nil {
		return err
	}
	content, err = s.commonVersions(ctx, s.newVersions(), content)
	if err != nil {
		log.Warn("the conflist lists the versions of CNI that all plugins speak", "reason", err)
	}
	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return err
	}
	if err := install.WriteFile(s.Path(), install.File{Content: content}); err != nil {
		return err
	}
	log.Info("conflist is in place", "path", s.Path())
	return nil
}

func (s Settings) installPlugins(ctx context.Context) error {
	if len(s.bundled) == 0 {
		return cli.Invalid("-executables", s.From, "lacks "+strings.Join(s.types, " and "),
			"give the directory that has the plugins")
	}
	if err := s.CheckExecutables(); err != nil {
		return err
	}
	executables, err := s.newExecutables()
	if err != nil {
		return err
	}
	return s.Explain(executables.Install(ctx))
}

// RemoveExecutables removes the recorded plugins.
func (s Settings) RemoveExecutables(ctx context.Context) error {
	s.From, s.bundled = "/", []string{BridgeType} // nothing is copied, so any source is valid
	executables, err := s.newExecutables()
	if err != nil {
		return err
	}
	return executables.Cleanup(ctx)
}

// MissingPlugins returns a warning if executables of the present conflist are not in -bin-dir. It
// ignores the plugins that the agent installs.
func (s Settings) MissingPlugins() reconcile.Findings {
	present, _ := Read(s.Path()) // absent, or about to be replaced
	return s.missingPlugins(present)
}

func (s Settings) missingPlugins(present File) reconcile.Findings {
	if s.BinDir == "" || present.List == nil {
		return nil
	}
	missing := slices.DeleteFunc(present.PluginTypes(), func(name string) bool {
		return slices.Contains(s.bundled, name) || host.IsExecutable(filepath.Join(s.BinDir, name))
	})
	if len(missing) == 0 {
		return nil
	}
	return reconcile.Findings{{
		Code: CodePluginMissing, Subject: s.Path(),
		Message: fmt.Sprintf("%s: needs %s, not in %s, so that no pod can be attached",
			s.Path(), strings.Join(missing, ", "), s.BinDir),
		Fix: "put the missing plugins there",
	}}
}

// pluginDirs returns the directories from which the runtime executes plugins, as far as the agent can see.
func (s Settings) pluginDirs() []string {
	if s.BinDir != "" {
		return []string{s.BinDir}
	}
	return host.FindRuntime("/").BinDirs
}

// Installed reports whether one of the directories below root has the first plugin of the conflist, or ours.
func (s Settings) Installed(root string, dirs []string) bool {
	return host.HasPlugin(root, dirs, s.First().Type) || host.HasPlugin(root, dirs, BridgeType)
}

// otherPlugins returns the paths of the executables that pods need and that the agent does not install.
func (s Settings) otherPlugins() (paths []string) {
	for _, dir := range s.pluginDirs() {
		names := s.types
		if s.BinDir == "" {
			if !s.Installed("/", []string{dir}) {
				continue
			}
			names = []string{portmapType, LoopbackType}
			if s.Bandwidth {
				names = append(names, bandwidthType)
			}
		}
		for _, name := range names {
			if !slices.Contains(s.bundled, name) {
				paths = append(paths, filepath.Join(dir, name))
			}
		}
	}
	return paths
}

// newVersions returns a reader of plugin versions. It executes the agent's own plugins in their source directory,
// because they are installed at the same time as the conflist.
func (s Settings) newVersions() *install.Versions {
	return install.NewVersions(func(plugin string) string {
		inPlace := slices.Contains(s.replaceable, plugin) && host.HasFile(s.BinDir, plugin)
		if slices.Contains(s.bundled, plugin) && !inPlace {
			return s.From
		}
		return s.BinDir
	})
}

// commonVersions keeps the versions in a conflist that all its plugins support: a runtime uses the highest one, and a
// plugin without it fails every pod. Without -bin-dir it cannot execute plugins: ours support 1.1.0 in all releases,
// and other plugins count as older.
func (s Settings) commonVersions(ctx context.Context, versions *install.Versions, conflist []byte) ([]byte, error) {
	foreign := func(name string) bool {
		return !slices.Contains([]string{BridgeType, PTPType, plugin.Type, portmapType, bandwidthType}, name)
	}
	if list, err := chain.Parse(conflist); err == nil && s.BinDir == "" &&
		!slices.ContainsFunc(list.PluginTypes(), foreign) {
		return conflist, nil
	}
	conflist, errs := versions.Agree(ctx, conflist)
	return conflist, errors.Join(errs...)
}

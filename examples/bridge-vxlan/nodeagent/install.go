package nodeagent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
)

func installCommand() command {
	return command{
		name:  "install",
		usage: "[flags]",
		about: "put the plugins, and if asked a conflist, on this host once",
		text: `
Puts the plugins into the directory that the runtime executes them from, each whole or not
at all. Equal files are not written. Files of other programs stay, with an error. The
previous plugins stay unless all new ones answer VERSION. The plugin loopback, which
containerd needs, is installed only if no other program has that name.

With -pod-cidrs it also writes a conflist, for a host on which no agent runs. An agent
writes its own, when its tunnel is in place. A file of that name is replaced when it is a
conflist of the same network; any other is left alone, with an error. Nothing is installed
then.`,
		flags: func(o *options, f *flag.FlagSet, _ environment) {
			f.StringVar(&o.binDir, "bin-dir", defaultBinDir, "`directory` that the runtime executes plugins from")
			o.executablesFlag(f)
			f.BoolVar(&o.replace, "replace", false, "take over files of these names that something else has put there, except loopback")
			f.Var(&o.podCIDRs, "pod-cidrs", "write a conflist with these `prefixes` for pods, such as 10.1.2.0/24,fd00:1:2::/64; the flags for conflist and network apply to it")
			o.nameFlags(f)
			o.contentFlags(f)
			f.Var((*number)(&o.mtu), "mtu", "MTU of pods in `bytes` (default: the MTU of the bridge)")
			f.StringVar(&o.status, "status-file", "", "`file` below /run that STATUS asks, which an agent has to keep (default: none)")
			f.StringVar(&o.device, "device", "", "`name` of a device without which STATUS reports that the node is not ready (default: none)")
		},
		checks: []func(options) error{
			options.validateInstall, options.validateExecutables,
			options.validateStatus, options.validateConflist, options.validateNetwork, options.validateTemplate, options.validateBridge,
		},
		run: func(ctx context.Context, o options, env environment) error {
			err := o.install(ctx, env)
			if errors.Is(err, fs.ErrPermission) {
				return fmt.Errorf("%w; run as root, or as the owner of the directories", err)
			}
			return err
		},
	}
}

// validateInstall refuses flags for the content of a conflist if install does not write a conflist.
func (o options) validateInstall() error {
	if o.binDir == "" {
		return absolute("-bin-dir", o.binDir)
	}
	if len(o.podCIDRs) > 0 {
		return nil
	}
	for _, flag := range []string{"network", "bridge", "conf-dir", "conflist", "conflist-template", "data-dir", "disable-gc", "mtu", "status-file", "device"} {
		if o.given[flag] {
			return fmt.Errorf("-%s: is for a conflist, and none is written; give -pod-cidrs as well, or leave it out", flag)
		}
	}
	return nil
}

// install is the work of the command. It writes the conflist last, because the runtime executes the
// plugins as soon as the conflist exists.
func (o options) install(ctx context.Context, env environment) error {
	if len(o.podCIDRs) > 0 && !o.replace {
		if err := o.foreignConflist(); err != nil {
			return fmt.Errorf("nothing is installed: %w; remove it, use another name (-conflist), or let it be replaced (-replace)", err)
		}
	}
	if err := o.checkExecutables(); err != nil {
		return err
	}
	executables, err := o.newExecutables(0)
	if err != nil {
		return err
	}
	if err := executables.Install(ctx); err != nil {
		return explainForeign(err)
	}
	env.log().Info("plugins are in place", "directory", o.binDir, "names", o.brought())
	if err := o.installLoopback(ctx); err != nil { // other runtimes work without it
		env.log().Warn("the plugin loopback is not installed", "reason", err)
	}
	if len(o.podCIDRs) == 0 {
		return nil
	}
	content, err := o.render(o.podCIDRs, o.mtu)
	if err != nil {
		return err
	}
	content, err = o.agree(ctx, o.newVersions(), content)
	if err != nil {
		env.log().Warn("the conflist lists the versions of CNI that all plugins speak", "reason", err)
	}
	if err := os.MkdirAll(o.confDir, 0o755); err != nil {
		return err
	}
	if err := install.WriteFile(o.conflistPath(), install.File{Content: content}); err != nil {
		return err
	}
	env.log().Info("conflist is in place", "path", o.conflistPath())
	return nil
}

// plugins returns the executables that the default conflist can need. The last one forwards ports
// of the host to pods.
func plugins() []string { return []string{bridgeType, "cnikit-ipam", portmapType} }

const (
	bridgeType  = "cnikit-bridge"
	portmapType = "cnikit-portmap"
)

// brought returns the plugins that the agent installs.
func (o options) brought() []string {
	return slices.DeleteFunc(plugins(), func(name string) bool {
		return name == portmapType && !isExecutable(filepath.Join(o.executables, name))
	})
}

func (o *options) executablesFlag(f *flag.FlagSet) {
	f.StringVar(&o.executables, "executables", "", "`directory` with the plugins cnikit-bridge, cnikit-ipam and, for host ports, cnikit-portmap to copy (default: the directory of this program)")
}

// checkExecutables returns an error if the directory lacks the plugins, such as the directory of an
// agent that was built alone.
func (o options) checkExecutables() error {
	if o.binDir == "" {
		return nil
	}
	var lacks []string
	for _, name := range o.brought() {
		if _, err := os.Stat(filepath.Join(o.executables, name)); errors.Is(err, fs.ErrNotExist) {
			lacks = append(lacks, name)
		}
	}
	if len(lacks) == 0 {
		return nil
	}
	return &cni.FieldError{Key: "-executables", Value: o.executables, Reason: "lacks " + strings.Join(lacks, " and "), Fix: "give the directory that has the plugins"}
}

// explainForeign adds the flag that replaces a foreign executable to the error.
func explainForeign(err error) error {
	if !errors.Is(err, install.ErrForeign) {
		return err
	}
	return fmt.Errorf("%w (%s install -replace does)", err, programName)
}

// newExecutables returns the target for the plugins in the directory from which runtimes execute
// them.
func (o options) newExecutables(phase int) (*install.Executables, error) {
	e, err := install.NewExecutables("executables", o.binDir, install.ExecutablesOptions{
		From: o.executables, Names: o.brought(), Replace: o.replace, Owner: programName, Plugins: true, Phase: phase,
	})
	var field *cni.FieldError
	if errors.As(err, &field) {
		if flag, ok := map[string]string{"dir": "-bin-dir", "from": "-executables"}[field.Key]; ok {
			return nil, &cni.FieldError{Key: flag, Value: field.Value, Reason: field.Reason, Fix: field.Fix}
		}
	}
	return e, err
}

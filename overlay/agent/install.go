package agent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"net/netip"

	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/uninstall"
)

func installCommand(o *options) cli.Command {
	var podCIDRs cli.Prefixes
	return cli.Command{
		Name: "install", Usage: "[flags]",
		About: "install the plugins, and optionally a conflist, once",
		Text: `
Atomically copies each of the conflist's plugins to the runtime's plugin directory, skipping
identical files. A file that belongs to another program is kept and reported as an error. The
old plugins are replaced only if all new ones answer VERSION. The loopback plugin, which
containerd needs, is installed only if no other program provides it.

With -pod-cidrs it also writes a conflist, for a host without an agent. If that file exists and
is not this network's conflist, nothing is installed.`,
		Flags: func(f *cli.Flags) {
			e := &o.Executables
			f.Group(pluginsTitle, o.executablesFlag, func(f *flag.FlagSet) {
				cli.PathVar(f, &e.Dir, "bin-dir", cmp.Or(e.Dir, host.DefaultBinDir), "the runtime's plugin `directory`")
				f.BoolVar(&o.files.Replace, "replace", false, "replace files of other programs, except loopback")
			})
			f.Group(podsTitle, o.nameFlags, o.contentFlags, func(f *flag.FlagSet) {
				f.Var(&podCIDRs, "pod-cidrs",
					"write a conflist with these pod `prefixes`, such as 10.1.2.0/24,fd00:1:2::/64")
				f.Var((*cli.Number)(&o.MTU), "mtu", "pod MTU in `bytes` (default: the plugin's)")
				cli.PathVar(f, &o.StatusFile, "status-file", "",
					"`file` under /run that STATUS reads; an agent must maintain it (default: none)")
				f.StringVar(&o.files.Device, "device", "", "`name` of a device without which STATUS fails (default: none)")
			})
		},
		Run: func(ctx context.Context, f *cli.Flags) error {
			statusFile := o.StatusFile
			ignored := o.configureByDefaults(f)
			o.StatusFile = statusFile // features must not set it: only the flag promises that an agent maintains the file

			if err := o.loadFiles(ctx); err != nil {
				return err
			}
			if err := o.validateInstall(podCIDRs); err != nil {
				return err
			}
			if ignored != nil {
				o.Log.Warn("a feature is not configured, so its settings may be missing", "error", ignored)
			}
			for _, note := range o.choice.Notes(o.files) {
				o.Log.Info(note.Error())
			}

			err := o.files.Install(ctx, podCIDRs, o.MTU, o.Log)
			if errors.Is(err, fs.ErrPermission) {
				return fmt.Errorf("%w; run as root, or as the owner of the directories", err)
			}
			return err
		},
	}
}

// validateInstall checks the flags of install. It rejects the conflist's flags if no conflist will be written.
func (o *options) validateInstall(podCIDRs []netip.Prefix) error {
	if err := cli.Absolute("-bin-dir", o.Executables.Dir); err != nil {
		return err
	}
	if o.Secondary && len(o.Plugins) == 0 {
		return errors.New("Config.Plugins: is empty, so there is nothing to install; add your plugins, or omit this command")
	}
	if o.Secondary {
		return cmp.Or(o.validateRole(), o.validateExecutables())
	}

	for _, name := range []string{
		"network", "bridge", "conf-dir", "conflist", "data-dir", "disable-gc", "mtu", "status-file", "device",
	} {
		if len(podCIDRs) == 0 && o.given(name) {
			return fmt.Errorf("-%s: applies only to a conflist, which needs -pod-cidrs; set that too, or omit this flag", name)
		}
	}

	renders := func() (err error) {
		err = o.files.BadTemplate
		if err == nil && len(podCIDRs) > 0 {
			_, err = o.files.Render(podCIDRs, o.MTU)
		}
		return err
	}
	return firstError(o.validateExecutables, o.validateStatus, o.files.ValidateName,
		func() error { return o.files.Validate(podCIDRs, o.MTU) }, renders, o.files.ValidateBridge, o.validateHandlers)
}

func uninstallCommand(o *options) cli.Command {
	return cli.Command{
		Name: "uninstall", Usage: "[flags]",
		About: "undo run and install on this host",
		Text: `
Removes, in this order: the conflist, the tunnel with its routes, rules and key, the bridge, the
status file, the unreachable routes, host ports of pods that ended without a DEL, the stored
topology, and the plugins. It prints each file and interface except the key, and is safe to
repeat. Our loopback plugin stays if the node has another network.

It recognizes our conflist by the -network name, the tunnel and the bridge by their aliases, and
the plugins by the record of their installation; plugins that were modified since are kept. It
assumes that -status-file and -cache-file are ours.

Nothing is removed while the network's agent runs or pods are attached, because the runtime
needs the conflist and plugins to delete them. If a pod appears meanwhile, the conflist is
restored. A conflist or bridge of another program also blocks removal, unless you skip it with
an empty -conflist or -bridge. After any other error, the independent steps still run; the
plugins are removed only when everything else is gone.

If the runtime has another network's conflist, that network's pods don't block removal, and a
bridge that they use stays. This needs our bridge or ptp plugin, because only their links show
which network a pod belongs to.`,
		Flags: o.uninstallFlags,
		Run: func(ctx context.Context, f *cli.Flags) error {
			if err := o.configure(ctx, f, o.validateUninstall, host.CheckPrivileges); err != nil {
				return err
			}
			return uninstall.Run(ctx, uninstall.Settings{
				Files: o.files, Backend: o.Backend, Filter: o.filterConfig(), Flannel: o.flannelConfig(),
				Socket: o.socket, CacheFile: o.cache.Path, BridgeGiven: o.given("bridge"),
				RemoveFeatures: o.uninstallFeatures, Out: o.stdout,
			})
		},
	}
}

func (o *options) uninstallFlags(f *cli.Flags) {
	f.Group(cli.OwnTitle, o.nameFlags, o.cacheFlag, o.socketFlag, o.handBackFlag, func(f *flag.FlagSet) {
		e := &o.Executables
		cli.PathVar(f, &e.Dir, "bin-dir", cmp.Or(e.Dir, host.DefaultBinDir),
			"`directory` with the installed plugins; empty: leave them there")
		cli.PathVar(f, &o.StatusFile, "status-file", o.StatusFile, "the agent's status `file`; empty: none")
		cli.PathVar(f, &o.DataDir, "data-dir", o.DataDir, "`directory` of the IP leases, which are not removed")
		f.Lookup("bridge").Usage += "; empty: leave it, if another plugin created it"
		f.Lookup("conflist").Usage += "; empty: leave it"
	})

	o.setFeatureDefaults()
	for _, feature := range o.Features {
		f.ProgramGroup(cmp.Or(feature.Title, feature.Name, cli.OwnTitle), feature.UninstallFlags)
	}
}

func (o *options) handBackFlag(f *flag.FlagSet) {
	f.Var(&o.flannel, "flannel", "migration `step` to roll back to: "+
		"beside hands running pods and their bridge back to flannel; the plugins and host ports are kept while our pods run")
}

func (o *options) validateUninstall() error {
	return firstError(
		o.validateConflistName, o.validateStatus, o.validateExecutables, o.files.ValidateBridge, o.validateCache,
	)
}

// validateConflistName is for the commands that can do without a conflist.
func (o *options) validateConflistName() error {
	if o.Conflist.Name == "" {
		return nil
	}
	return o.files.ValidateName()
}

// uninstallFeatures calls each feature's Uninstall. An empty bridge tells them that the bridge serves another network.
func (o *options) uninstallFeatures(ctx context.Context, bridge string) (err error) {
	c := o.Config
	c.Conflist.Bridge = bridge
	for _, feature := range o.Features {
		if feature.Uninstall != nil {
			err = errors.Join(err, feature.Uninstall(ctx, c))
		}
	}
	return err
}

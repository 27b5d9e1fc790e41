package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func uninstallCommand() command {
	return command{
		name:  "uninstall",
		usage: "[flags]",
		about: "undo run and install on this host",
		text: `
Removes, in this order, the conflist, the tunnel with its routes and rules, the bridge, the status
file, the host ports of pods that ended without a DEL, the stored topology, and the plugins. It
prints a line for each file and interface. Our loopback stays if the node has another network.
It can be repeated.
End the agent first: as long as one of the network runs on this host, nothing is removed.

The conflist is ours when it has the name of -network, whatever else is in it; tunnel and bridge
when they have our mark; a plugin when it is recorded, and it is removed if it is
unchanged. The files of -status-file and -cache-file are taken for ours.

As long as pods are attached, nothing is removed: a runtime needs conflist and plugins to
delete them. When one is attached while the conflist is removed, that is put back. Nor is
anything removed when conflist or bridge belong to another program, unless an empty flag
leaves them out. After any other error, everything that does not depend on it is removed;
the plugins go only when all the rest is gone.`,
		flags: func(o *options, f *flag.FlagSet, _ environment) {
			o.nameFlags(f)
			o.statusFlag(f, "`file` that the agent kept; empty: none")
			f.StringVar(&o.binDir, "bin-dir", defaultBinDir, "`directory` that install has put the plugins into; empty: leave them there")
			o.deviceFlags(f)
			o.cacheFlag(f)
			o.socketFlag(f)
			o.uninstallFeatureFlags(f)
			f.StringVar(&o.dataDir, "data-dir", defaultDataDir, "`directory` of the address leases, which stay")
			f.Lookup("bridge").Usage += "; empty: leave it, for one that another plugin made"
			f.Lookup("conflist").Usage += "; empty: leave it"
		},
		checks: []func(options) error{
			options.validateStatus, options.validateExecutables, options.validateUninstalled, options.validateTunnel, options.validateBridge,
			options.validateCache,
		},
		run: func(ctx context.Context, o options, env environment) error {
			if err := checkPrivileges(); err != nil {
				return err
			}
			return o.uninstall(ctx, env.stdout)
		},
	}
}

// uninstall is the work of the command. It prints the removed things, also after an error.
func (o options) uninstall(ctx context.Context, said io.Writer) error {
	unlock, err := o.tryLock()
	if err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}
	defer unlock()
	if err := cmp.Or(o.putBack(), o.obstacles()); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}
	before := o.inventory()
	err = o.remove(ctx)
	after := o.inventory()
	for _, thing := range before {
		if !slices.Contains(after, thing) {
			fmt.Fprintln(said, "removed", thing)
		}
	}
	return err
}

// remove removes the conflist first, so that no new pods come, and checks for late pods before it
// removes anything else.
func (o options) remove(ctx context.Context) error {
	aside, err := o.setAside()
	if aside {
		err = o.awaitPods(ctx)
	}
	if err != nil {
		return fmt.Errorf("nothing is removed: %w", errors.Join(err, o.putBack()))
	}
	err = o.removeTunnel(ctx)
	bridgeErr := o.removeBridge(ctx)
	err = errors.Join(err, bridgeErr, removeFile(ctx, o.status), removeDeadSocket(o.controlPath()))
	if late := o.latePods(ctx); late != nil {
		return errors.Join(err, late, o.putBack())
	}
	err = errors.Join(err, o.removeRules(ctx, bridgeErr == nil), o.removeFeatures(ctx), o.removeConflist(ctx))
	if path := o.cachePath(); path != "" {
		err = errors.Join(err, overlay.RemoveCache(path))
	}
	if o.binDir == "" {
		return err
	}
	if err != nil {
		return fmt.Errorf("%w\nthe plugins in %s stay until the rest is gone", err, o.binDir)
	}
	o.executables = "/" // nothing is copied, so any directory is valid
	executables, err := o.newExecutables(0)
	if err != nil {
		return err
	}
	return executables.Cleanup(ctx)
}

func (o options) removeConflist(ctx context.Context) error {
	if o.conflist == "" {
		return nil
	}
	return errors.Join(removeFile(ctx, o.conflistPath()), removeFile(ctx, o.asidePath()))
}

// removeFile removes a file that the agent kept, and its remains after a crash. An empty path is
// allowed.
func removeFile(ctx context.Context, path string) error {
	if path == "" {
		return nil
	}
	files, err := install.NewFiles("file", filepath.Dir(path), install.Options{Names: []string{filepath.Base(path)}})
	if err != nil {
		return err
	}
	return files.Cleanup(ctx)
}

func (o options) removeTunnel(ctx context.Context) error {
	backend, err := vxlan.New(o.tunnel())
	if err != nil {
		return err
	}
	rules, err := filter.New(backend, filter.Config{Network: o.network})
	if err != nil {
		return err
	}
	return errors.Join(rules.Cleanup(ctx), backend.Close())
}

// removeBridge leaves the check of the bridge's owner to the plugin.
func (o options) removeBridge(ctx context.Context) error {
	if o.bridge == "" {
		return nil
	}
	return bridge.Cleanup(ctx, o.bridge)
}

// A runtime may have begun to attach a pod with the conflist that uninstall removes, and cannot
// delete this pod without the conflist. So uninstall first renames the conflist to a name that no
// runtime reads. It restores the conflist if such a pod appears. If uninstall is killed, the next
// uninstall restores the conflist.
const asideSuffix = ".aside"

// An ADD that has read the conflist makes its interface within lateADD after it gets the lock of
// the host: before that it only gets addresses.
const (
	lateADD      = 2 * time.Second
	lookInterval = 50 * time.Millisecond
)

func (o options) asidePath() string { return o.conflistPath() + asideSuffix }

// setAside reports whether the conflist existed.
func (o options) setAside() (bool, error) {
	if o.conflist == "" {
		return false, nil
	}
	err := os.Rename(o.conflistPath(), o.asidePath())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

// putBack undoes setAside. A conflist that exists again is newer and stays.
func (o options) putBack() error {
	if o.conflist == "" {
		return nil
	}
	var err error
	if _, there := os.Lstat(o.conflistPath()); there == nil {
		err = os.Remove(o.asidePath())
	} else {
		err = os.Rename(o.asidePath(), o.conflistPath())
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// awaitPods returns an error as soon as there are pods, and nil if none appears within lateADD. The
// time in which it waits for the lock does not count, because an ADD may wait as well.
func (o options) awaitPods(ctx context.Context) error {
	for left := lateADD; ; left -= lookInterval {
		if err := o.latePods(ctx); err != nil || left <= 0 {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(lookInterval):
		}
	}
}

// latePods returns an error if there are pods. An ADD holds the lock of the host while it makes an
// interface.
func (o options) latePods(ctx context.Context) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()
	links, err := host.Links()
	if err != nil {
		return err
	}
	if err := o.podsLeft(links); err != nil {
		return fmt.Errorf("pods came meanwhile, so the conflist stays: %w", err)
	}
	return nil
}

// obstacles returns the reasons why uninstall cannot start. If there are pods, it returns only this
// reason, because the advice for the bridge is valid only without pods.
func (o options) obstacles() error {
	links, err := hostLinks()
	if err != nil {
		return err
	}
	return cmp.Or(o.podsLeft(links), errors.Join(o.foreignBridge(links), o.conflistLeft()))
}

// podsLeft returns an error if the host has interfaces of the network's pods: all ports of its
// bridge, and interfaces with the alias of a pod, see package cni/bridge.
func (o options) podsLeft(links []netif.Link) error {
	bridge := slices.IndexFunc(links, func(l netif.Link) bool { return l.Name == o.bridge && l.Kind == "bridge" })
	var left []string
	for _, link := range links {
		port := bridge >= 0 && link.Master == links[bridge].Index
		if port || attachedBy(o.network, link) {
			left = append(left, link.Name)
		}
	}
	if len(left) == 0 {
		return nil
	}
	const few = 3
	return fmt.Errorf("%d interfaces of pods of network %q are attached, such as %s; delete the pods and try again",
		len(left), o.network, strings.Join(left[:min(len(left), few)], ", "))
}

// foreignBridge returns an error if the plugin did not make the bridge.
func (o options) foreignBridge(links []netif.Link) error {
	for _, link := range links {
		switch {
		case link.Name != o.bridge:
		case link.Kind != "bridge":
			return fmt.Errorf("%s is a %s, not a bridge; -bridge= leaves it alone", link.Name, link.Kind)
		case !strings.HasPrefix(link.Alias, bridgeMark):
			return fmt.Errorf("the bridge %s was made by something else; -bridge= leaves it alone, and ip link delete %s removes it", link.Name, link.Name)
		}
	}
	return nil
}

func (o options) conflistLeft() error {
	if o.conflist == "" {
		return nil
	}
	if err := o.foreignConflist(); err != nil {
		return fmt.Errorf("%w; -conflist= leaves it alone, and -network names another network", err)
	}
	return nil
}

// inventory lists the present things that uninstall may remove, and similar things.
func (o options) inventory() []string {
	var found []string
	file := func(kind, path string) {
		if _, err := os.Lstat(path); path != "" && err == nil {
			found = append(found, kind+" "+path)
		}
	}
	if o.conflist != "" {
		file("conflist", o.conflistPath())
	}
	links, _ := hostLinks() // after an error, the list has no interfaces
	for _, link := range links {
		if link.Name == o.bridge || link.Kind == "vxlan" {
			found = append(found, "interface "+link.Name)
		}
	}
	file("status file", o.status)
	file("stored topology", o.cachePath())
	names, _ := os.ReadDir(o.binDir) // after an error, the list has no plugins
	for _, name := range names {
		if !strings.HasPrefix(name.Name(), ".") { // a hidden file is a record, not a plugin
			file("plugin", filepath.Join(o.binDir, name.Name()))
		}
	}
	return found
}

func hostLinks() ([]netif.Link, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()
	return host.Links()
}

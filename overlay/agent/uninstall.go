package agent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/web"
	"github.com/cnikit/cnikit/overlay/filter"
)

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
			return removal{options: o}.run(ctx)
		},
	}
}

func (o *options) uninstallFlags(f *cli.Flags) {
	f.Group(ownTitle, o.nameFlags, o.cacheFlag, o.socketFlag, o.handBackFlag, func(f *flag.FlagSet) {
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
		f.ProgramGroup(cmp.Or(feature.Title, feature.Name, ownTitle), feature.UninstallFlags)
	}
}

func (o *options) validateUninstall() error {
	if o.Conflist.Name != "" {
		if err := o.files.ValidateName(); err != nil {
			return err
		}
	}
	return firstError(o.validateStatus, o.validateExecutables, o.files.ValidateBridge, o.validateCache)
}

// A removal is one run of the uninstall command.
type removal struct {
	*options
	replaced bool           // see hasSuccessor
	recorded []string       // see recordedLinks
	subnets  []netip.Prefix // of the conflist, unless the network is replaced
}

// run uninstalls the network. It prints what it has removed, even after an error.
func (r removal) run(ctx context.Context) error {
	unlock, err := host.TryLock(r.Network)
	if err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}
	defer unlock()

	// An earlier uninstall may have been killed while the conflist was set aside.
	if err := r.files.PutBack(); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}
	if r.flannel == flannel.Beside {
		return r.handBack(ctx)
	}

	r.recorded, err = r.recordedLinks(ctx)
	r.replaced = err == nil && r.hasSuccessor()
	if !r.replaced {
		r.subnets = conflist.Subnets(r.files.Own())
	}
	if r.bridgeServesOthers() {
		r.Conflist.Bridge = ""
	}
	if err := r.obstacles(); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}

	defer r.printRemoved(r.inventory())
	return r.remove(ctx)
}

func (r removal) printRemoved(before []string) {
	after := r.inventory()
	for _, thing := range before {
		if !slices.Contains(after, thing) {
			fmt.Fprintln(r.stdout, "removed", thing)
		}
	}
}

// bridgeServesOthers reports whether the network does not use a bridge, and the default one is foreign or has ports.
func (r removal) bridgeServesOthers() bool {
	unused := r.files.UsedBridge() == ""
	if present := r.files.Own(); present != nil {
		unused = unused || conflist.KeysOf(present)[0].Routes()
	}
	link, err := host.Link(r.Conflist.Bridge)
	if !unused || r.given("bridge") || err != nil {
		return false
	}

	links, _ := host.Links() // obstacles reports the error
	isPort := func(port netif.Link) bool { return port.Master == link.Index }
	return !strings.HasPrefix(link.Alias, bridge.Mark) || slices.ContainsFunc(links, isPort)
}

// remove takes the conflist away first, so that no new pods start, and checks for late pods before it removes anything
// else. The steps within one errors.Join are independent.
func (r removal) remove(ctx context.Context) error {
	aside, err := r.files.SetAside()
	if aside {
		err = r.awaitPods(ctx)
	}
	if err != nil {
		return fmt.Errorf("nothing is removed: %w", errors.Join(err, r.files.PutBack()))
	}

	err = r.removeBackend(ctx)
	bridgeErr := r.removeBridge(ctx)
	err = errors.Join(err, bridgeErr, host.RemoveFile(ctx, r.StatusFile), web.RemoveDeadSocket(r.socket))
	if late := r.latePods(ctx); late != nil {
		return errors.Join(err, late, r.files.PutBack())
	}

	err = errors.Join(err, r.removeRepairs(ctx), r.removeRules(ctx, bridgeErr == nil), r.removeState(ctx))
	switch {
	case r.Executables.Dir == "":
		return err
	case err != nil:
		return fmt.Errorf("%w\nthe plugins in %s are kept until everything else is removed", err, r.Executables.Dir)
	}
	return r.files.RemoveExecutables(ctx)
}

// removeState removes the state of the features, the agent's files and the conflist.
func (r removal) removeState(ctx context.Context) error {
	err := os.RemoveAll(gc.Dir(r.DataDir))
	for _, feature := range r.Features {
		if feature.Uninstall != nil {
			err = errors.Join(err, feature.Uninstall(ctx, r.Config))
		}
	}

	remoteErr := r.removeDroppedPolicies()
	if remoteErr == nil { // otherwise the next attempt needs the feature's files
		remoteErr = r.removeRemoteDir()
	}

	err = errors.Join(err, remoteErr, r.files.RemoveLoopback(ctx), r.files.Remove(ctx))
	if r.cache.Path != "" {
		err = errors.Join(err, overlay.RemoveCache(r.cache.Path))
	}
	return err
}

// removeDroppedPolicies removes the tables of the feature policies if the program no longer has that feature. They
// would deny the pods of the next network that get the same IPs. The feature's files show that the tables are ours, and
// not those of another program's enforcer.
func (r removal) removeDroppedPolicies() error {
	_, noPods := os.Lstat(conflist.PolicyPods(r.DataDir, r.Network))
	_, noGate := os.Lstat(remote.GatePath(conflist.Socket(r.DataDir, r.Network)))
	if noPods != nil && noGate != nil {
		return nil
	}
	return errors.Join(host.RemoveTables("cnikit_policy_"+r.Network), host.RemoveTables("cnikit_sources_"+r.Network))
}

func (r removal) removeBackend(ctx context.Context) error {
	c := r.filterConfig()
	c.SkipSources = true // the agent may have run with an open tunnel
	backend, err := filter.New(r.Backend, c)
	if err != nil {
		return err
	}
	return backend.Cleanup(ctx)
}

// removeBridge deletes the bridge. Package bridge checks that it is ours.
func (r removal) removeBridge(ctx context.Context) error {
	if r.Conflist.Bridge == "" {
		return nil
	}
	if r.replaced {
		return r.handOverBridge(ctx)
	}
	return bridge.Cleanup(ctx, r.Conflist.Bridge)
}

// removeRepairs removes what package repair adds: the unreachable routes, and the protections of the bridge's ports.
func (r removal) removeRepairs(ctx context.Context) error {
	return repair.NewKeeper(repair.Config{Network: r.Network}).Cleanup(ctx)
}

// removeRules removes the rules of pods that have ended without a DEL, and the tables that no other network uses.
// The hostPort table stays as long as the bridge does, because it keeps the bridge's ports from reaching 127.0.0.1.
func (r removal) removeRules(ctx context.Context, bridgeGone bool) error {
	if !host.IsPlain(r.Network) { // no plugin accepts the name, and the path would be another directory
		return nil
	}

	keeper, err := r.newRulesKeeper()
	if err != nil {
		return err
	}
	if err := keeper.Cleanup(ctx); err != nil || !bridgeGone {
		return err
	}

	if err := portmap.Cleanup(); !errors.Is(err, portmap.ErrInUse) {
		return err
	}
	return nil
}

// removeRemoteDir removes the socket, lock, DEL queue and pod records. If eBPF pins are left, the symlink to them
// stays for the next attempt.
func (r removal) removeRemoteDir() error {
	if !host.IsPlain(r.Network) { // the path would be another directory
		return nil
	}

	dir := conflist.RemoteDir(r.DataDir, r.Network)
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	for _, e := range entries {
		if path := filepath.Join(dir, e.Name()); path != conflist.PinsLink(r.DataDir, r.Network) {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}

	_ = os.Remove(dir)               // fails if the symlink is left
	_ = os.Remove(filepath.Dir(dir)) // fails if other networks use it
	return err
}

// An ADD that has read the conflist creates its interface within lateADD of getting the host lock. Until then, it
// only allocates IPs.
const (
	lateADD      = 2 * time.Second
	pollInterval = 50 * time.Millisecond
)

// awaitPods returns an error as soon as there are pods, and nil if none appears within lateADD. Time spent waiting
// for the lock does not count, because an ADD may be waiting too.
func (r removal) awaitPods(ctx context.Context) error {
	for left := lateADD; ; left -= pollInterval {
		if err := r.latePods(ctx); err != nil || left <= 0 {
			return err
		}
		if !wait.Sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
}

// latePods returns an error if there are pods. It takes the host lock, which an ADD holds while it creates an
// interface.
func (r removal) latePods(ctx context.Context) error {
	ns, err := netif.Current()
	if err != nil {
		return err
	}
	defer ns.Close()

	unlock, err := ns.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()

	links, err := ns.Links()
	if err != nil {
		return err
	}
	if err := r.podsLeft(links); err != nil {
		return fmt.Errorf("pods were attached during the uninstall, so the conflist is kept: %w", err)
	}
	return nil
}

// obstacles returns the reasons why uninstall cannot start. If there are pods, it returns only this
// reason, because the advice for the bridge is valid only without pods.
func (r removal) obstacles() error {
	links, err := host.Links()
	if err != nil {
		return err
	}
	return cmp.Or(r.podsLeft(links), errors.Join(r.foreignBridge(links), r.foreignConflist()))
}

// podsLeft returns an error if the host still has pod interfaces of the network: links with its alias or in its
// records, and unless it is replaced, ports of its bridge and other links with a route to an IP in its subnets.
func (r removal) podsLeft(links []netif.Link) error {
	bridge, _ := host.Named(links, r.Conflist.Bridge)
	var left []string
	for _, link := range links {
		_, marked := host.Owner(r.Network, link)
		isPort := !r.replaced && bridge.Kind == "bridge" && link.Master == bridge.Index
		if marked || isPort || slices.Contains(r.recorded, link.Name) {
			left = append(left, link.Name)
		}
	}
	if link := host.UnmarkedPod(links, r.subnets); link != "" && !slices.Contains(left, link) {
		left = append(left, link)
	}
	if len(left) == 0 {
		return nil
	}

	examples := strings.Join(left[:min(len(left), 3)], ", ")
	return fmt.Errorf("%d pod interfaces of network %q are still attached, such as %s; delete the pods and try again, "+
		"but first stop any DaemonSet that would recreate them", len(left), r.Network, examples)
}

// foreignBridge returns an error if our plugin did not create the bridge.
func (r removal) foreignBridge(links []netif.Link) error {
	switch link, exists := host.Named(links, r.Conflist.Bridge); {
	case !exists, r.replaced:
	case link.Kind != "bridge":
		return fmt.Errorf(`%s is a %s, not a bridge; set -bridge= to skip it`, link.Name, link.Kind)
	case !strings.HasPrefix(link.Alias, bridge.Mark):
		return fmt.Errorf(`the bridge %s was created by another program; set -bridge= to skip it, or run ip link delete %s`,
			link.Name, link.Name)
	}
	return nil
}

// foreignConflist returns an error if the conflist is not this network's.
func (r removal) foreignConflist() error {
	if r.Conflist.Name == "" {
		return nil
	}
	if err := r.files.Foreign(); err != nil {
		return fmt.Errorf(`%w; set -conflist= to skip it, or set -network to uninstall another network`, err)
	}
	return nil
}

// inventory lists the files and interfaces that uninstall may remove. It may list too much, because printRemoved
// prints only those that disappear.
func (r removal) inventory() []string {
	var found []string
	file := func(kind, path string) {
		if _, err := os.Lstat(path); path != "" && err == nil {
			found = append(found, kind+" "+path)
		}
	}

	if r.Conflist.Name != "" {
		file("conflist", r.files.Path())
	}

	desc, _ := overlay.Describe(r.Backend)
	links, _ := host.Links() // after an error, the list is without interfaces
	for _, link := range links {
		sameKind := link.Kind != "" && link.Kind == desc.DeviceKind
		tunnel := link.Name == desc.Device || sameKind ||
			strings.HasPrefix(link.Alias, "cnikit ") // a program may have more backends than the described one
		if tunnel || link.Name == r.Conflist.Bridge {
			found = append(found, "interface "+link.Name)
		}
	}

	file("status file", r.StatusFile)
	file("stored topology", r.cache.Path)

	names, _ := os.ReadDir(r.Executables.Dir) // after an error, the list lacks the plugins
	for _, name := range names {
		if !strings.HasPrefix(name.Name(), ".") { // a hidden file is a record, not a plugin
			file("plugin", filepath.Join(r.Executables.Dir, name.Name()))
		}
	}
	return found
}

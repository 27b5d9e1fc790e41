// Package uninstall removes a pod network from a host, or hands it back to flannel.
//
// A runtime needs the conflist and the plugins to delete a pod. So [Run] removes nothing while the network has pods,
// restores the conflist if one appears meanwhile, and removes the plugins last. It can be repeated after any error.
package uninstall

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/web"
	"github.com/cnikit/cnikit/overlay/filter"
)

// Settings describe the network to remove. A file or bridge whose name is empty stays.
type Settings struct {
	Files   conflist.Settings
	Backend overlay.Backend // A secondary agent may have none.
	Filter  filter.Config
	Flannel flannel.Config

	Socket, CacheFile string
	BridgeGiven       bool // the operator has named the bridge, so it counts even if the conflist uses none

	// RemoveFeatures removes the state of the agent's features. bridge is empty if it is not the network's.
	RemoveFeatures func(ctx context.Context, bridge string) error

	Out io.Writer
}

// A removal is one call of Run.
type removal struct {
	Settings
	bridge   string         // empty: it stays
	replaced bool           // see hasSuccessor
	recorded []string       // see recordedLinks
	subnets  []netip.Prefix // of the conflist, unless the network is replaced
}

// Run uninstalls the network. It prints what it has removed, even after an error.
func Run(ctx context.Context, s Settings) error {
	unlock, err := host.TryLock(s.Files.Network)
	if err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}
	defer unlock()

	if s.Files.Secondary {
		return removal{Settings: s}.removeSecondary(ctx)
	}

	// An earlier uninstall may have been killed while the conflist was set aside.
	if err := s.Files.PutBack(); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}

	r := removal{Settings: s, bridge: s.Files.Bridge}
	if r.Flannel.Step == flannel.Beside {
		return r.handBack(ctx)
	}

	r.recorded, err = r.recordedLinks(ctx)
	r.replaced = err == nil && r.hasSuccessor()
	if !r.replaced {
		r.subnets = conflist.Subnets(r.Files.Own())
	}
	if r.bridgeServesOthers() {
		r.bridge = ""
	}
	if err := r.obstacles(); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}

	defer r.printRemoved(r.inventory())
	return r.remove(ctx)
}

// remove takes the conflist away first, so that no new pods start, and checks for late pods before it removes anything
// else. The steps within one errors.Join are independent.
func (r removal) remove(ctx context.Context) error {
	aside, err := r.Files.SetAside()
	if aside {
		err = r.awaitPods(ctx)
	}
	if err != nil {
		return fmt.Errorf("nothing is removed: %w", errors.Join(err, r.Files.PutBack()))
	}

	err = r.removeBackend(ctx)
	bridgeErr := r.removeBridge(ctx)
	err = errors.Join(err, bridgeErr, r.removeStatus(ctx))
	if late := r.latePods(ctx); late != nil {
		return errors.Join(err, late, r.Files.PutBack())
	}

	err = errors.Join(err, r.removeRepairs(ctx), r.removeRules(ctx, bridgeErr == nil), r.removeState(ctx))
	return r.removePlugins(ctx, err)
}

// removePlugins is the last step. err has the failures of the others.
func (r removal) removePlugins(ctx context.Context, err error) error {
	switch {
	case r.Files.BinDir == "":
		return err
	case err != nil:
		return fmt.Errorf("%w\nthe plugins in %s are kept until everything else is removed", err, r.Files.BinDir)
	}
	return r.Files.RemoveExecutables(ctx)
}

// handBack is uninstall on a node whose pods continue with flannel. It can be repeated after any error.
func (r removal) handBack(ctx context.Context) error {
	if err := errors.Join(r.Flannel.CanHandBack(), r.foreignConflist()); err != nil {
		return fmt.Errorf("nothing is removed: %w", err)
	}

	defer r.printRemoved(r.inventory())
	if err := r.Files.Remove(ctx); err != nil {
		return err
	}
	if !wait.Sleep(ctx, LateADD) {
		return ctx.Err()
	}

	err := errors.Join(r.Flannel.HandBack(ctx), r.removeBackend(ctx), r.removeRepairs(ctx),
		r.removeStatus(ctx), r.removeState(ctx))
	links, listErr := host.Links()
	if err := errors.Join(err, listErr); err != nil {
		return err
	}

	if pods := host.CountPods(r.Files.Network, links); pods > 0 { // CRI-O deletes a pod with the plugins of its ADD
		fmt.Fprintf(r.Out, "kept plugins and host ports for %d pods; run this again when they are gone\n", pods)
		return nil
	}
	const bridgeGone = true // it is flannel's again
	if err := r.removeRules(ctx, bridgeGone); err != nil || r.Files.BinDir == "" {
		return err
	}
	return r.Files.RemoveExecutables(ctx)
}

// removeStatus removes the status file, and what the agent keeps beside it.
func (r removal) removeStatus(ctx context.Context) error {
	err := errors.Join(host.RemoveFile(ctx, r.Files.StatusFile), web.RemoveDeadSocket(r.Socket))
	if r.Files.StatusFile != "" {
		err = errors.Join(err, disk.Remove(names.SocketLink(r.Files.StatusFile)))
	}
	return err
}

// removeState removes the state of the features, the agent's files and the conflist.
func (r removal) removeState(ctx context.Context) error {
	err := os.RemoveAll(gc.Dir(r.Files.DataDir))
	err = errors.Join(err, r.RemoveFeatures(ctx, r.bridge))

	remoteErr := r.removeDroppedPolicies()
	if remoteErr == nil { // otherwise the next attempt needs the feature's files
		remoteErr = r.removeRemoteDir()
	}

	err = errors.Join(err, remoteErr, r.Files.RemoveLoopback(ctx), r.Files.Remove(ctx))
	if r.CacheFile != "" {
		err = errors.Join(err, overlay.RemoveCache(r.CacheFile))
	}
	return err
}

// removeDroppedPolicies removes the tables of the feature policies if the program no longer has that feature. They
// would deny the pods of the next network that get the same IPs. The feature's files show that the tables are ours, and
// not those of another program's enforcer.
func (r removal) removeDroppedPolicies() error {
	network := r.Files.Network
	_, noPods := os.Lstat(conflist.PolicyPods(r.Files.DataDir, network))
	_, noGate := os.Lstat(remote.GatePath(conflist.Socket(r.Files.DataDir, network)))
	if noPods != nil && noGate != nil {
		return nil
	}
	return errors.Join(host.RemoveTables("cnikit_policy_"+network), host.RemoveTables("cnikit_sources_"+network))
}

func (r removal) removeBackend(ctx context.Context) error {
	if r.Backend == nil {
		return nil
	}

	c := r.Filter
	c.SkipSources = true // the agent may have run with an open tunnel
	backend, err := filter.New(r.Backend, c)
	if err != nil {
		return err
	}
	return backend.Cleanup(ctx)
}

// removeBridge deletes the bridge. Package bridge checks that it is ours.
func (r removal) removeBridge(ctx context.Context) error {
	if r.bridge == "" {
		return nil
	}
	if r.replaced {
		return r.handOverBridge(ctx)
	}
	return bridge.Cleanup(ctx, r.bridge)
}

// removeRepairs removes what package repair adds: the unreachable routes, and the protections of the bridge's ports.
func (r removal) removeRepairs(ctx context.Context) error {
	return repair.NewKeeper(repair.Config{Network: r.Files.Network}).Cleanup(ctx)
}

// removeRules removes the rules of pods that have ended without a DEL, and the tables that no other network uses.
// The hostPort table stays as long as the bridge does, because it keeps the bridge's ports from reaching 127.0.0.1.
func (r removal) removeRules(ctx context.Context, bridgeGone bool) error {
	if !host.IsPlain(r.Files.Network) { // no plugin accepts the name, and the path would be another directory
		return nil
	}

	keeper, err := rules.NewKeeper(rules.Config{Network: r.Files.Network, Bridge: r.bridge, Dir: r.Files.RulesDir()})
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
	if !host.IsPlain(r.Files.Network) { // the path would be another directory
		return nil
	}

	dir := conflist.RemoteDir(r.Files.DataDir, r.Files.Network)
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	for _, e := range entries {
		if path := filepath.Join(dir, e.Name()); path != conflist.PinsLink(r.Files.DataDir, r.Files.Network) {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}

	_ = os.Remove(dir)               // fails if the symlink is left
	_ = os.Remove(filepath.Dir(dir)) // fails if other networks use it
	return err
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

	if r.Files.Name != "" {
		file("conflist", r.Files.Path())
	}

	desc, _ := overlay.Describe(r.Backend)
	links, _ := host.Links() // after an error, the list is without interfaces
	for _, link := range links {
		sameKind := link.Kind != "" && link.Kind == desc.DeviceKind
		tunnel := link.Name == desc.Device || sameKind ||
			strings.HasPrefix(link.Alias, "cnikit ") // a program may have more backends than the described one
		if tunnel || link.Name == r.bridge {
			found = append(found, "interface "+link.Name)
		}
	}

	file("status file", r.Files.StatusFile)
	file("stored topology", r.CacheFile)

	entries, _ := os.ReadDir(r.Files.BinDir) // after an error, the list lacks the plugins
	for _, entry := range entries {
		if !strings.HasPrefix(entry.Name(), ".") { // a hidden file is a record, not a plugin
			file("plugin", filepath.Join(r.Files.BinDir, entry.Name()))
		}
	}
	return found
}

func (r removal) printRemoved(before []string) {
	after := r.inventory()
	for _, thing := range before {
		if !slices.Contains(after, thing) {
			fmt.Fprintln(r.Out, "removed", thing)
		}
	}
}

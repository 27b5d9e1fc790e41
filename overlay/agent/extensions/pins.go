package extensions

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// bpfMounts returns where the node's bpffs may be mounted: on the node itself, in a pod with the extensions component,
// and in the pods of cnikit.yaml and uninstall.yaml.
func bpfMounts() []string { return []string{"/sys/fs/bpf", "/host/bpf", "/host/sys/fs/bpf"} }

func defaultBPFDir(network string) string {
	return "/sys/fs/bpf/cnikit-" + strings.ReplaceAll(network, ".", ":") // bpffs refuses dots
}

func inBPFFS(path string) bool { return host.MountOf(path).Kind == "bpf" }

// visibleRoot returns the path at which this process sees another process's -bpf-dir, or "".
func visibleRoot(root string) string {
	paths := []string{root}
	for _, theirs := range bpfMounts() {
		if rest, ok := strings.CutPrefix(root+"/", theirs+"/"); ok {
			for _, ours := range bpfMounts() {
				paths = append(paths, filepath.Join(ours, rest))
			}
		}
	}

	paths = slices.DeleteFunc(paths, func(path string) bool { return !inBPFFS(path) })
	if len(paths) == 0 {
		return ""
	}

	// Prefer a path that exists.
	existing := slices.IndexFunc(paths, func(path string) bool { return host.HasFile(path, ".") })
	return paths[max(0, existing)]
}

// pinsLink returns the path of a symlink to -bpf-dir, by which uninstall and agents with other flags find the pins.
// It stays as long as pins may exist.
func pinsLink(c agent.Config) string { return conflist.PinsLink(c.DataDir, c.Network) }

// recordRoot points the symlink at root. If it led to another -bpf-dir, the pins there are removed first.
func recordRoot(ctx context.Context, c agent.Config, root string) error {
	former, err := os.Readlink(pinsLink(c))
	if former == root || !inBPFFS(root) { // the extension host reports the latter
		return nil
	}

	if err == nil && !host.SameFile(visibleRoot(former), root) {
		if err := removeEntrypoints(ctx, c); err != nil {
			c.Log.Warn("cannot remove the previous agent's eBPF programs", "error", err)
		}
	}

	if err := os.MkdirAll(filepath.Dir(pinsLink(c)), 0o700); err != nil {
		return err
	}
	_ = os.Remove(pinsLink(c)) // if the old one remains, Symlink fails
	return os.Symlink(root, pinsLink(c))
}

// removeEntrypoints removes the pins that the symlink leads to, and then the symlink.
func removeEntrypoints(ctx context.Context, c agent.Config) error {
	root, err := os.Readlink(pinsLink(c))
	if err != nil && !host.HasFile(pinsLink(c), "") {
		return nil
	}
	if err != nil {
		return err
	}

	if visible := visibleRoot(root); visible != "" {
		err = removePins(ctx, visible)
	} else if entrypointsLoaded() {
		err = fmt.Errorf("cannot remove the previous agent's eBPF programs, because %s is not in a bpf file system here; "+
			"mount the node's /sys/fs/bpf, or remove %s if the programs are already gone, for example after a reboot",
			root, pinsLink(c))
	}
	if err != nil {
		return err
	}

	return os.Remove(pinsLink(c))
}

// removePins removes our pins under root. It has a timeout, because another network's agent may be using the same
// -bpf-dir.
func removePins(ctx context.Context, root string) error {
	ctx, cancel := context.WithTimeout(ctx, host.AskTimeout)
	defer cancel()

	remove := extension.Remove
	if _, err := attach.Probe(); errors.Is(err, fs.ErrPermission) {
		remove = removeWithoutBPF
	}
	err := remove(ctx, root)
	// If the kernel refuses bpf(2), the agent got only as far as creating directories.
	if err != nil && ctx.Err() == nil && onlyDirectories(root) {
		return os.RemoveAll(root)
	}
	if err != nil {
		return err
	}

	err = os.RemoveAll(filepath.Join(root, programsDir))
	_ = os.Remove(root) // it may be a mount point, or have foreign pins
	return err
}

func onlyDirectories(root string) bool {
	return filepath.WalkDir(root, func(_ string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			return fs.ErrExist
		}
		return err
	}) == nil
}

// entrypointsLoaded reports whether the kernel may have entrypoints of any agent. It does not after a reboot, but
// only a process with CAP_SYS_ADMIN can tell.
func entrypointsLoaded() bool {
	places := entrypointPlaces()
	id, err := ebpf.ProgramGetNextID(0)
	for ; err == nil; id, err = ebpf.ProgramGetNextID(id) {
		if places[programNameOf(id)] != "" {
			return true
		}
	}
	return errors.Is(err, fs.ErrPermission)
}

// programNameOf returns a program's name, or "" if it has just been unloaded.
func programNameOf(id ebpf.ProgramID) string {
	program, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return ""
	}
	defer program.Close() //nolint:errcheck // nothing was written

	info, err := program.Info()
	if err != nil {
		return ""
	}
	return info.Name
}

// uninstallEntrypoints removes the recorded pins. It also cleans the default directories, because a node may have
// pins there whose symlink was deleted by an agent that could not see the bpffs.
func uninstallEntrypoints(ctx context.Context, c agent.Config) error {
	err := removeEntrypoints(ctx, c)

	usual := []string{defaultBPFDir(c.Network)}
	if c.Network == "cnikit" {
		usual = append(usual, "/host/bpf/cnikit") // used by the extensions component
	}

	// Spare a directory that any network's symlink still leads to.
	networksDir := filepath.Dir(filepath.Dir(pinsLink(c)))
	links, _ := filepath.Glob(filepath.Join(networksDir, "*", "bpf")) // an invalid pattern matches nothing
	for _, root := range usual {
		root = visibleRoot(root)
		recorded := slices.ContainsFunc(links, func(link string) bool {
			target, _ := os.Readlink(link)
			return visibleRoot(target) == root
		})
		if root != "" && !recorded {
			err = errors.Join(err, removePins(ctx, root))
		}
	}
	return err
}

package host

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

// DefaultBinDir is the directory in which runtimes look for plugins by default.
const DefaultBinDir = "/opt/cni/bin"

// A Runtime holds the CNI settings from a container runtime's configuration.
type Runtime struct {
	File         string // the first file read; empty: the host has none, and the fields hold the defaults
	Unreadable   error  // of the first file that cannot be read, and may have other settings
	Conf, Bin    Dirs
	RunsLoopback bool
}

// Dirs are the directories that a configuration names for one purpose. If it names them more than once, the runtime's
// version decides which value wins. The files don't show that version, so Dirs keeps all values.
type Dirs struct {
	fallback string // the runtime's default
	named    []value
	replaced bool // all versions use one of the named values instead of the default
}

// A value is the content of one key, with the place that it comes from.
type value struct {
	dirs   []string
	origin string
}

// add records a key of a file, and reports whether it names a directory.
func (d *Dirs) add(file, key string, dirs ...string) bool {
	v := value{origin: key + " in " + file}
	for _, dir := range dirs {
		if dir != "" {
			v.dirs = append(v.dirs, filepath.Clean(strings.ReplaceAll(dir, "${SNAP_DATA}", "/var/snap/microk8s/current")))
		}
	}

	if v.dirs != nil {
		d.named = append(d.named, v)
	}
	return v.dirs != nil
}

// values returns the different values that the runtime may use.
func (d Dirs) values() (distinct []value) {
	all := slices.Clone(d.named)
	if !d.replaced {
		all = append(all, value{[]string{d.fallback}, "the default"})
	}

	for _, v := range all {
		if !slices.ContainsFunc(distinct, func(other value) bool { return slices.Equal(v.dirs, other.dirs) }) {
			distinct = append(distinct, v)
		}
	}
	return distinct
}

// All returns each directory that the runtime may use.
func (d Dirs) All() (all []string) {
	for _, v := range d.values() {
		for _, dir := range v.dirs {
			if !slices.Contains(all, dir) {
				all = append(all, dir)
			}
		}
	}
	return all
}

// InDoubt reports whether the directories depend on the runtime's version.
func (d Dirs) InDoubt() bool { return len(d.values()) > 1 }

// String lists the values as alternatives, each with its origin.
func (d Dirs) String() string {
	var parts []string
	for _, v := range d.values() {
		parts = append(parts, fmt.Sprintf("%s (%s)", strings.Join(v.dirs, ","), v.origin))
	}
	return strings.Join(parts, " or ")
}

func defaultRuntime() Runtime {
	return Runtime{Conf: Dirs{fallback: "/etc/cni/net.d"}, Bin: Dirs{fallback: DefaultBinDir}, RunsLoopback: true}
}

// FindRuntime reads the configuration of the first runtime that the host has. Kubernetes distributions come
// first, because their hosts may have Docker's containerd too.
func FindRuntime(root string) Runtime {
	for _, c := range []Runtime{
		readContainerd(root, "var/lib/rancher/*/agent/etc/containerd/config.toml"),
		readContainerd(root, "var/snap/microk8s/current/args/containerd.toml"),
		readContainerd(root, "etc/k0s/containerd.toml", "etc/k0s/containerd.d/*.toml"),
		readCRIO(root),
		readContainerd(root, "etc/containerd/config.toml"),
	} {
		if c.File != "" {
			return c
		}
	}
	return defaultRuntime()
}

// decode reads a file into a struct, and reports whether that worked.
func (c *Runtime) decode(file string, into any) bool {
	c.File = cmp.Or(c.File, file)

	info, err := os.Stat(file)
	if err == nil && !info.Mode().IsRegular() { // a pipe would block
		err = errors.New("is not a regular file")
	}
	if err == nil {
		_, err = toml.DecodeFile(file, into)
	}
	if err != nil {
		c.Unreadable = cmp.Or(c.Unreadable, fmt.Errorf("%s: %w", file, err))
	}
	return err == nil
}

// readCRIO reads crio.conf and all files below crio.conf.d. CRI-O brings up lo itself.
func readCRIO(root string) Runtime {
	c := defaultRuntime()
	c.RunsLoopback = false
	for _, top := range []string{"crio.conf", "crio.conf.d/"} {
		_ = filepath.WalkDir(filepath.Join(root, "etc/crio")+"/"+top, func(path string, entry fs.DirEntry, err error) error {
			if err == nil && !entry.IsDir() {
				c.addCRIOFile(path)
			}
			return nil // both paths are optional
		})
	}
	return c
}

func (c *Runtime) addCRIOFile(path string) {
	var file struct {
		Crio struct {
			Network struct {
				NetworkDir string   `toml:"network_dir"`
				PluginDir  string   `toml:"plugin_dir"`
				PluginDirs []string `toml:"plugin_dirs"`
			}
		}
	}
	if !c.decode(path, &file) {
		return
	}

	keys := file.Crio.Network
	if c.Conf.add(path, "network_dir", keys.NetworkDir) {
		c.Conf.replaced = true
	}
	if c.Bin.add(path, "plugin_dirs", keys.PluginDirs...) {
		c.Bin.replaced = true
	}
	c.Bin.add(path, "plugin_dir", keys.PluginDir) // deprecated; it does not replace the default
}

// containerdFile is the part of containerd's config.toml that affects CNI. Each version of that format has another name
// for the CRI plugin's table.
type containerdFile struct {
	Version  int
	Imports  []string
	Disabled []string `toml:"disabled_plugins"`
	Plugins  struct {
		V1 *criTable `toml:"cri"`
		V2 *criTable `toml:"io.containerd.grpc.v1.cri"`
		V3 *criTable `toml:"io.containerd.cri.v1.runtime"`
	}
}

type criTable struct {
	CNI struct {
		ConfDir          string   `toml:"conf_dir"`
		BinDir           string   `toml:"bin_dir"`
		BinDirs          []string `toml:"bin_dirs"`
		InternalLoopback *bool    `toml:"use_internal_loopback"`
	}
}

// readContainerd reads files and their imports in the order of containerd: each once, breadth first.
// It ignores a containerd without CRI, such as Docker's.
func readContainerd(root string, patterns ...string) Runtime {
	c := defaultRuntime()
	var files []string
	for _, pattern := range patterns {
		found, _ := filepath.Glob(filepath.Join(root, pattern)) // an invalid root does not match files
		files = append(files, found...)
	}

	mainVersion := 0
	for i := 0; i < len(files); i++ {
		var f containerdFile
		if !c.decode(files[i], &f) {
			continue
		}
		if slices.Contains(f.Disabled, "cri") || slices.Contains(f.Disabled, "io.containerd.grpc.v1.cri") {
			return defaultRuntime()
		}

		mainVersion = cmp.Or(mainVersion, f.Version, 1)
		f.Version = cmp.Or(f.Version, mainVersion) // imported files often lack it
		c.addContainerdFile(files[i], f, mainVersion)

		for _, path := range importPaths(root, files[i], f.Imports) {
			if !slices.Contains(files, path) {
				files = append(files, path)
			}
		}
	}
	return c
}

// addContainerdFile records the directories in all CRI tables of a file. Only the table and the keys of the file's
// version replace the defaults, because some releases of containerd ignore the others.
func (c *Runtime) addContainerdFile(path string, f containerdFile, mainVersion int) {
	const newest = 3 // later versions have the same table
	for i, table := range []*criTable{f.Plugins.V1, f.Plugins.V2, f.Plugins.V3} {
		if table == nil {
			continue
		}

		keys := table.CNI
		hasConfDir := c.Conf.add(path, "conf_dir", keys.ConfDir)
		hasBinDir := c.Bin.add(path, "bin_dir", keys.BinDir)
		hasBinDirs := c.Bin.add(path, "bin_dirs", keys.BinDirs...)

		version := i + 1
		if version != min(f.Version, newest) {
			continue
		}

		if mainVersion < newest { // in containerd 1, a later table replaces the earlier ones as a whole
			c.Conf.replaced, c.Bin.replaced = false, false
		}
		if hasConfDir {
			c.Conf.replaced = true
		}
		if version == newest {
			c.Bin.replaced = c.Bin.replaced || hasBinDirs
		} else {
			c.Bin.replaced = c.Bin.replaced || hasBinDir
		}

		if keys.InternalLoopback != nil {
			c.RunsLoopback = !*keys.InternalLoopback
		}
	}
}

// importPaths resolves a file's imports. A pattern may match nothing, but a plain path must exist.
func importPaths(root, parent string, imports []string) (paths []string) {
	for _, path := range imports {
		base := filepath.Dir(parent)
		if filepath.IsAbs(path) {
			base = root
		}
		found := []string{filepath.Join(base, path)}
		if strings.Contains(path, "*") {
			found, _ = filepath.Glob(found[0]) // containerd refuses an invalid pattern
		}
		paths = append(paths, found...)
	}
	return paths
}

// HasPlugin reports whether one of the directories has a plugin. It also accepts a symbolic link into a directory that
// is not visible, as in a container.
func HasPlugin(root string, dirs []string, name string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool {
		path := filepath.Join(root, dir, name)
		target, _ := os.Readlink(path)
		if IsExecutable(path) {
			return true
		}
		return filepath.IsAbs(target) && !HasFile(filepath.Dir(target), ".")
	})
}

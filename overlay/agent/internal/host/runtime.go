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
	File              string // the first file read; empty: the host has none, and the fields hold the defaults
	ConfDirs, BinDirs []string
	RunsLoopback      bool
	Doubt             error // why the runtime may use other values

	// NewerBinDirs replaces BinDirs since containerd 2.4, which ignores bin_dir in the runtime plugin's table. It is nil
	// if all versions use the same directories.
	NewerBinDirs []string
}

func defaultRuntime() Runtime {
	return Runtime{ConfDirs: []string{"/etc/cni/net.d"}, BinDirs: []string{DefaultBinDir}, RunsLoopback: true}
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
		c.Doubt = cmp.Or(c.Doubt, fmt.Errorf("%s: %w", file, err))
	}
	return err == nil
}

// setDirs replaces a list, unless all new directories are empty.
func setDirs(list *[]string, dirs ...string) {
	var clean []string
	for _, dir := range dirs {
		if dir != "" {
			clean = append(clean, filepath.Clean(strings.ReplaceAll(dir, "${SNAP_DATA}", "/var/snap/microk8s/current")))
		}
	}
	if len(clean) > 0 {
		*list = clean
	}
}

// readCRIO reads crio.conf and then all files below crio.conf.d, by name. CRI-O brings up lo itself.
func readCRIO(root string) Runtime {
	c := defaultRuntime()
	c.RunsLoopback = false
	for _, top := range []string{"crio.conf", "crio.conf.d/"} {
		_ = filepath.WalkDir(filepath.Join(root, "etc/crio")+"/"+top, func(path string, entry fs.DirEntry, err error) error {
			var file struct {
				Crio struct {
					Network struct {
						NetworkDir string   `toml:"network_dir"`
						PluginDirs []string `toml:"plugin_dirs"`
					}
				}
			}
			if err == nil && !entry.IsDir() && c.decode(path, &file) {
				setDirs(&c.ConfDirs, file.Crio.Network.NetworkDir)
				setDirs(&c.BinDirs, file.Crio.Network.PluginDirs...)
			}
			return nil // both paths are optional
		})
	}
	return c
}

// containerdFile is the part of containerd's config.toml that affects CNI. Each version of that format has another name
// for the CRI plugin's section.
type containerdFile struct {
	Version  int
	Imports  []string
	Disabled []string `toml:"disabled_plugins"`
	Plugins  struct {
		V1 *criSection `toml:"cri"`
		V2 *criSection `toml:"io.containerd.grpc.v1.cri"`
		V3 *criSection `toml:"io.containerd.cri.v1.runtime"`
	}
}

type criSection struct {
	CNI struct {
		ConfDir          string   `toml:"conf_dir"`
		BinDir           string   `toml:"bin_dir"`
		BinDirs          []string `toml:"bin_dirs"`
		InternalLoopback *bool    `toml:"use_internal_loopback"`
	}
}

// section returns the CRI table that applies to the file's version, or nil. Imported files often lack a version.
func (f containerdFile) section() *criSection {
	switch p := f.Plugins; {
	case f.Version >= 3:
		return p.V3
	case f.Version == 2:
		return cmp.Or(p.V2, p.V3)
	default:
		return cmp.Or(p.V1, p.V2, p.V3)
	}
}

// newerSection is like section, for containerd 2.4. It migrates the bin_dir of older tables, but ignores that of V3.
func (f containerdFile) newerSection() *criSection {
	section := f.section()
	if section == nil || section != f.Plugins.V3 {
		return section
	}

	newer := *section
	newer.CNI.BinDir = ""
	return &newer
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

	// containerd 2 merges the CRI sections of all files, whereas in containerd 1 a later one replaces the earlier ones.
	merges := false
	newer := defaultRuntime() // as containerd 2.4 reads the files
	var oldTables []oldTable
	for i := 0; i < len(files); i++ {
		var f containerdFile
		if !c.decode(files[i], &f) {
			continue
		}
		if slices.Contains(f.Disabled, "cri") || slices.Contains(f.Disabled, "io.containerd.grpc.v1.cri") {
			return defaultRuntime()
		}

		merges = merges || f.Version >= 3
		if section := f.section(); section != nil {
			alone := defaultRuntime()
			alone.apply(section)
			c.apply(section)
			newer.apply(f.newerSection())
			if !merges && !c.hasDirsOf(alone) {
				c.Doubt = cmp.Or(c.Doubt,
					fmt.Errorf("%s: replaces the directories of earlier files in containerd 1, but not in containerd 2", files[i]))
			}
		}

		if f.Version == 3 && f.Plugins.V2 != nil {
			oldTables = append(oldTables, oldTable{files[i], f.Plugins.V2})
		}

		for _, path := range importPaths(root, files[i], f.Imports) {
			if !slices.Contains(files, path) {
				files = append(files, path)
			}
		}
	}

	if !slices.Equal(newer.BinDirs, c.BinDirs) {
		c.NewerBinDirs = newer.BinDirs
	}
	for _, table := range oldTables {
		c.Doubt = cmp.Or(c.Doubt, table.contradiction(c))
	}
	return c
}

// An oldTable is the CRI table of version 2 in a file of version 3. containerd 2.3 and later migrate it, whereas
// earlier releases ignore it.
type oldTable struct {
	file    string
	section *criSection
}

// contradiction returns an error if the table names other directories than the rest of the configuration.
func (t oldTable) contradiction(rest Runtime) error {
	migrated := rest
	migrated.apply(t.section)
	if migrated.hasDirsOf(rest) {
		return nil
	}

	return fmt.Errorf(`%s: has version 3, but the old table "io.containerd.grpc.v1.cri" names other CNI directories, `+
		`which only containerd 2.3 and later use; move them to the table "io.containerd.cri.v1.runtime"`, t.file)
}

func (c *Runtime) hasDirsOf(other Runtime) bool {
	return slices.Equal(c.ConfDirs, other.ConfDirs) && slices.Equal(c.BinDirs, other.BinDirs)
}

func (c *Runtime) apply(s *criSection) {
	setDirs(&c.ConfDirs, s.CNI.ConfDir)
	setDirs(&c.BinDirs, s.CNI.BinDirs...)
	setDirs(&c.BinDirs, s.CNI.BinDir)
	if s.CNI.InternalLoopback != nil {
		c.RunsLoopback = !*s.CNI.InternalLoopback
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

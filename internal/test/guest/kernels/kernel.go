package kernels

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// Newest is the line of the newest kernel in Debian for its stable release.
const Newest = "newest"

// Kernel is a kernel in the cache.
type Kernel struct {
	Release string // as uname -r prints it
	Image   string // the file for qemu
	Arch    string // as GOARCH
	Usr     string // a directory with programs for it, to mount at /usr; empty if the host's own run on it

	tree string // /lib/modules/RELEASE of its package
}

// Find returns the kernel of a line, such as 6.12, 6.12-arm64 or [Newest]. If the cache lacks the
// kernel, the error matches [fs.ErrNotExist] and names the command that downloads it.
// The cache is $CNIKIT_GUEST_CACHE, or a directory in the user's cache directory.
func Find(line string) (*Kernel, error) {
	dir := os.Getenv("CNIKIT_GUEST_CACHE")
	if dir == "" {
		cache, err := os.UserCacheDir()
		if err != nil {
			return nil, fmt.Errorf("find the cache of kernels: %w; CNIKIT_GUEST_CACHE can name it", err)
		}
		dir = filepath.Join(cache, "cnikit", "guest")
	}
	modules := filepath.Join(dir, line, "lib", "modules")
	releases, err := os.ReadDir(modules)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("find kernel %s in %s: %w; to fetch it: scripts/kernels.sh %s",
			line, dir, fs.ErrNotExist, line)
	}
	if err != nil {
		return nil, fmt.Errorf("find kernel %s: %w", line, err)
	}
	if len(releases) != 1 {
		return nil, fmt.Errorf("find kernel %s: %s has %d kernels, not one: remove %s and fetch it again",
			line, modules, len(releases), filepath.Join(dir, line))
	}
	release := releases[0].Name()
	k := &Kernel{
		Release: release, Image: filepath.Join(dir, line, "image"), Arch: "amd64", tree: filepath.Join(modules, release),
	}
	if strings.HasSuffix(line, "-arm64") {
		k.Arch = "arm64"
		k.Usr = filepath.Join(dir, line, "usr")
	}
	return k, nil
}

// Modules returns the directory that is /lib/modules for the kernel.
func (k *Kernel) Modules() string { return filepath.Dir(k.tree) }

// Load returns the files of modules and of their dependencies, in load order. It omits
// modules that are built into the kernel.
func (k *Kernel) Load(names ...string) ([]string, error) {
	modules, err := k.modules()
	if err != nil {
		return nil, fmt.Errorf("read the modules of kernel %s: %w", k.Release, err)
	}
	var files []string
	for _, name := range names {
		name = moduleName(name)
		needed, ok := modules[name]
		if !ok {
			return nil, fmt.Errorf("module %s: kernel %s does not have it, or scripts/kernels.sh leaves it out", name, k.Release)
		}
		for _, file := range needed {
			file = filepath.Join(k.tree, file)
			if !slices.Contains(files, file) {
				files = append(files, file)
			}
		}
	}
	return files, nil
}

// modules returns the files that each module needs, in load order, ending with its own
// file; the list is empty for built-in modules.
func (k *Kernel) modules() (map[string][]string, error) {
	builtin, err := os.ReadFile(filepath.Join(k.tree, "modules.builtin"))
	if err != nil {
		return nil, err
	}
	loadable, err := os.ReadFile(filepath.Join(k.tree, "modules.dep"))
	if err != nil {
		return nil, err
	}
	modules := map[string][]string{}
	for file := range strings.FieldsSeq(string(builtin)) {
		modules[moduleName(file)] = nil
	}
	for line := range strings.Lines(string(loadable)) { // FILE: NEEDED NEEDED_BY_THAT
		files := strings.Fields(strings.Replace(line, ":", "", 1))
		slices.Reverse(files)
		modules[moduleName(files[len(files)-1])] = files
	}
	return modules, nil
}

// moduleName returns a module's name in the kernel: file names may have dashes.
func moduleName(file string) string {
	return strings.ReplaceAll(strings.TrimSuffix(filepath.Base(file), ".ko"), "-", "_")
}

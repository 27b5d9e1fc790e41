package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/document"
)

// builtinIPAM is the type of the IPAM plugin in this program, which runs if the program is
// executed under that name. It also replaces host-local, which has the same configuration
// and files.
const (
	builtinIPAM = "cnikit-ipam"
	hostLocal   = "host-local"
)

// builtin reports whether the program contains an IPAM plugin with this name.
func builtin(name string) bool { return name == builtinIPAM || name == hostLocal }

// target is a plugin to examine, and the directory made for it.
type target struct {
	cnitest.Target
	executable string
	scratch    string // temporary directory of symlinks named after plugin types
	share      []string
}

func (o *options) target() (*target, error) {
	executable, err := o.executable()
	if err != nil {
		return nil, err
	}

	t := &target{executable: executable, share: o.share}
	if o.keep != "" {
		t.share = append(t.share, o.keep)
	}
	t.Plugin = cmp.Or(o.typ, filepath.Base(executable))

	for _, dir := range append(stringList{filepath.Dir(executable)}, o.path...) {
		if dir, err = filepath.Abs(dir); err != nil {
			return nil, err
		}
		if !slices.Contains(t.Path, dir) {
			t.Path = append(t.Path, dir)
		}
	}

	if err := t.configure(o); err != nil {
		return nil, err
	}
	return t, t.applyFlags(o)
}

// configure reads the configuration, or uses the default of a well-known type.
func (t *target) configure(o *options) error {
	if o.conf == "" {
		known, err := cnitest.KnownTarget(t.Plugin, t.delegate())
		if errors.Is(err, cnitest.ErrNoDefault) {
			return fmt.Errorf("%w\n%s", err, t.example())
		}
		if err != nil {
			return fmt.Errorf("%w; pass one with -conf, create any device with -setup, "+
				"and name the plugin's directories with -share and -dir", err)
		}
		known.Path = t.Path
		t.Target = known
		return nil
	}

	config, err := o.readConf()
	if err != nil {
		return fmt.Errorf("flag -conf: %w", err)
	}
	t.Config = config
	if o.typ == "" {
		if t.Plugin, err = typeIn(config, t.Plugin); err != nil {
			return fmt.Errorf("flag -conf: %s: %w", o.conf, err)
		}
	}

	for _, before := range typesBefore(config, t.Plugin) {
		if !t.has(before) {
			return fmt.Errorf("flag -conf: %s: the preceding plugin %s is not in any of %s; pass its directory with -path",
				o.conf, before, strings.Join(t.Path, ", "))
		}
	}
	return nil
}

// maxConf is the limit for a configuration, in bytes.
const maxConf = 1 << 20

// readConf reads the configuration. Its source is read only once: inside the namespaces, the
// parent process passes it on standard input.
func (o *options) readConf() ([]byte, error) {
	read := func() ([]byte, error) { return document.ReadFile(o.conf, maxConf) }
	if o.conf == "-" || isIsolated() {
		read = func() ([]byte, error) { return io.ReadAll(io.LimitReader(os.Stdin, maxConf+1)) }
	}

	text, err := read()
	if err != nil {
		return nil, err
	}
	if len(text) > maxConf {
		return nil, fmt.Errorf("read standard input: is larger than %d MiB, the limit for such a file", maxConf>>20)
	}

	config, err := document.Parse(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", o.conf, err)
	}
	return config, nil
}

// delegate returns host-local if the search path has it, and the built-in IPAM plugin otherwise.
func (t *target) delegate() string {
	if t.has(hostLocal) {
		return hostLocal
	}
	return builtinIPAM
}

// example returns an example configuration for a type without a default. It has no
// cniVersion, so that the newest version is examined.
func (t *target) example() string {
	return fmt.Sprintf(`write one. For a plugin that creates the container's interface:

  cat > %[1]s.conf <<'EOF'
  {"name": "test", "type": %[2]q, "ipam": {"type": "host-local", "subnet": "10.88.0.0/24", "dataDir": "{{dir}}"}}
  EOF
  cnisanity -plugin %[3]s -conf %[1]s.conf

For a plugin that changes existing interfaces, and likewise with -profile ipam or meta:

  cat > %[1]s.conf <<'EOF'
  {"name": "test", "type": %[2]q}
  EOF
  cnisanity -plugin %[3]s -conf %[1]s.conf -profile chained

Add the keys that the plugin requires; {{dir}} in them becomes a fresh directory for each case.
For a well-known plugin under another file name, pass its type: -type bridge`, t.Plugin, t.Plugin, t.executable)
}

// typeIn picks the type to examine from a configuration: name, which is the executable's file
// name, or else the only type.
func typeIn(config []byte, name string) (string, error) {
	types, err := typesIn(config)
	switch {
	case err != nil:
		return "", fmt.Errorf("is not a plugin object or a list: %w", err)
	case slices.Contains(types, name), len(types) == 0:
		return name, nil
	case len(types) == 1:
		return types[0], nil
	}
	return "", fmt.Errorf("has no plugin of type %q, only %s; use -type to name the executable's type",
		name, strings.Join(types, ", "))
}

// typesIn returns the types in a list, or the type of a plugin object.
func typesIn(config []byte) (types []string, err error) {
	list, err := document.ParseConflist(config)
	if err != nil {
		return nil, err
	}

	for _, text := range list.Plugins {
		var p struct{ Type string }
		if err := json.Unmarshal(text, &p); err != nil {
			return nil, err
		}
		if p.Type != "" || !list.Single {
			types = append(types, p.Type)
		}
	}
	return types, nil
}

// typesBefore returns the types that run before the plugin.
func typesBefore(config []byte, name string) []string {
	types, err := typesIn(config)
	if i := slices.Index(types, name); err == nil && i > 0 {
		return types[:i]
	}
	return nil
}

// applyFlags copies the profile, node setup and runtime parameters from the flags.
func (t *target) applyFlags(o *options) error {
	if o.profile != "" {
		t.Profile = cnitest.Profile(o.profile)
		if !slices.Contains(cnitest.Profiles(), t.Profile) {
			return fmt.Errorf("flag -profile: %q is not interface, chained, ipam or meta", o.profile)
		}
	}

	t.Dirs = o.dirs
	t.Setup = o.setup
	t.Single = o.single

	var err error
	if t.Args, err = cni.ParseArgs(o.args); err != nil {
		return fmt.Errorf("flag -args: %w", err)
	}
	if o.capabilities != "" {
		if err := json.Unmarshal([]byte(o.capabilities), &t.Capabilities); err != nil {
			return fmt.Errorf("flag -capabilities: is not a JSON object: %w", err)
		}
	}
	return nil
}

// linkExecutables creates symlinks named after plugin types: one to the plugin if its file has
// another name, and one to this program for each built-in IPAM type that is configured but missing.
func (t *target) linkExecutables() error {
	links := map[string]string{}
	if filepath.Base(t.executable) != t.Plugin {
		links[t.Plugin] = t.executable
	}
	for _, name := range []string{builtinIPAM, hostLocal} {
		if name == t.Plugin || t.has(name) || !strings.Contains(string(t.Config), `"`+name+`"`) {
			continue
		}
		own, err := os.Executable()
		if err != nil {
			return fmt.Errorf("find own executable: %w", err)
		}
		links[name] = own
	}
	if len(links) == 0 {
		return nil
	}

	var err error
	if t.scratch, err = os.MkdirTemp("", "cnisanity-"); err != nil {
		return err
	}
	for name, executable := range links {
		if err := os.Symlink(executable, filepath.Join(t.scratch, name)); err != nil {
			return err
		}
	}
	t.Path = append([]string{t.scratch}, t.Path...)
	return nil
}

// has reports whether the search path contains an executable of that name.
func (t *target) has(name string) bool {
	_, err := cni.FindPlugin(name, t.Path)
	return err == nil
}

// hiddenDirs returns the directories of the machine that are hidden from the plugin: for
// state, temporary files and logs.
func hiddenDirs() []string { return []string{"/run", "/tmp", "/var/lib", "/var/log", "/var/tmp"} }

// neededPaths returns the directories that must stay visible to the plugin and the kit, including
// those that symlinks in the search path point into. For one of hiddenDirs, it returns only the
// executables in it.
func (t *target) neededPaths() []string {
	needed := slices.Clone(t.share)
	add := func(dir string, executables ...string) {
		if slices.Contains(hiddenDirs(), dir) {
			needed = append(needed, executables...)
		} else {
			needed = append(needed, dir)
		}
	}

	files := []string{t.executable}
	if own, err := os.Executable(); err == nil {
		files = append(files, own)
	}
	dirs := t.Path
	if here, err := os.Getwd(); err == nil && t.Setup != "" { // -setup may run a script from there
		dirs = append(slices.Clip(dirs), here)
	}

	for _, dir := range dirs {
		var executables []string
		entries, _ := os.ReadDir(dir) // a missing directory is reported where it is needed
		for _, entry := range entries {
			path := filepath.Join(dir, entry.Name())
			if info, err := entry.Info(); err == nil && info.Mode().IsRegular() && info.Mode()&0o111 != 0 {
				executables = append(executables, path)
			} else if entry.Type()&os.ModeSymlink != 0 {
				files = append(files, path)
			}
		}
		add(dir, executables...)
	}

	for _, file := range files {
		if resolved, err := filepath.EvalSymlinks(file); err == nil {
			add(filepath.Dir(resolved), resolved)
		}
	}
	return needed
}

func (t *target) close() {
	if t.scratch != "" {
		_ = os.RemoveAll(t.scratch)
	}
}

// executable returns the plugin's absolute path, or explains why it cannot be run.
func (o *options) executable() (string, error) {
	path, err := o.find()
	if err != nil {
		return "", fmt.Errorf("flag -plugin: %w", err)
	}

	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("flag -plugin: %s: does not exist", path)
	case err != nil:
		return "", fmt.Errorf("flag -plugin: %w", err)
	case info.IsDir():
		return "", fmt.Errorf("flag -plugin: %s is a directory; pass the executable in it", path)
	case info.Mode()&0o111 == 0:
		return "", fmt.Errorf("flag -plugin: %s is not executable; chmod +x %s", path, path)
	}
	return filepath.Abs(path)
}

// find locates the plugin. A bare name is looked up only in -path, CNI_PATH and the runtimes'
// usual directories.
func (o *options) find() (string, error) {
	if strings.ContainsRune(o.plugin, filepath.Separator) {
		return o.plugin, nil
	}

	dirs := append(slices.Clone(o.path), filepath.SplitList(os.Getenv("CNI_PATH"))...)
	dirs = append(dirs, "/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni")
	for _, dir := range dirs {
		path := filepath.Join(dir, o.plugin)
		if info, err := os.Stat(path); err == nil && !info.IsDir() {
			return path, nil
		}
	}

	err := fmt.Errorf("%s: not found in %s", o.plugin, strings.Join(dirs, ", "))
	if info, e := os.Stat(o.plugin); e == nil && !info.IsDir() {
		err = fmt.Errorf("%w; for the file in the working directory write ./%s", err, o.plugin)
	}
	return "", err
}

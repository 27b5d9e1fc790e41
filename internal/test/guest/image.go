package guest

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path"
	"slices"

	"github.com/cnikit/cnikit/internal/test/guest/kernels"
	"github.com/cnikit/cnikit/internal/test/guest/wire"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// writeImage writes the guest's initial file system to a file.
func writeImage(file string, kernel *kernels.Kernel, initProgram string, o Options) error {
	// A test in a guest must have all its requirements, and has the size of the test that boots it.
	run, root := wire.Run{Args: o.Args, Env: append(inherited("CNIKIT_SCALE"), "CI=true")}, "/"
	if o.Host {
		dir, err := os.Getwd()
		if err != nil {
			return err
		}
		run.Host, root = &wire.Host{Dir: dir, Modules: kernel.Modules(), Usr: kernel.Usr}, wire.Upper
		if kernel.Usr == "" { // otherwise the host's programs are for another architecture
			run.Env = append(run.Env, inherited("PATH")...)
		}
		caches := inherited("HOME", "XDG_CACHE_HOME", "GOCACHE", "GOFLAGS", "GOMODCACHE", "GOPATH")
		noBuilds := []string{"CGO_ENABLED=0", "GOPROXY=off", testenv.PrebuiltVariable + "=1"} // each would take minutes
		run.Env = slices.Concat(run.Env, caches, noBuilds)
		o.Modules = append([]string{"virtio_pci", "9pnet_virtio", "9p", "overlay"}, o.Modules...)
	}
	run.Env = append(run.Env, o.Env...)
	order, err := json.Marshal(run)
	if err != nil {
		return err
	}
	modules, err := kernel.Load(o.Modules...)
	if err != nil {
		return err
	}
	files := map[string][]byte{wire.Order: order}
	copies := map[string]string{wire.Init: initProgram, path.Join(root, wire.Program): o.Program}
	for i, module := range modules {
		copies[path.Join(wire.Modules, fmt.Sprintf("%04d-%s", i, path.Base(module)))] = module
	}
	for name, from := range copies {
		if files[name], err = os.ReadFile(from); err != nil {
			return err
		}
	}
	for name, content := range o.Files {
		if !path.IsAbs(name) {
			return fmt.Errorf("file %q: the path is not absolute", name)
		}
		files[path.Join(root, name)] = content
	}
	return os.WriteFile(file, cpio(files), 0o600)
}

// inherited returns variables of this process, as far as they are set.
func inherited(names ...string) (env []string) {
	for _, name := range names {
		if value, ok := os.LookupEnv(name); ok {
			env = append(env, name+"="+value)
		}
	}
	return env
}

// cpio returns an archive that the kernel accepts as its initial file system, with executable files and the
// directories above them.
func cpio(files map[string][]byte) (archive []byte) {
	const directory, executable = 0o040755, 0o100755
	modes := map[string]int{}
	for name := range files {
		modes[name] = executable
		for dir := path.Dir(name); dir != "/"; dir = path.Dir(dir) {
			modes[dir] = directory
		}
	}
	for _, name := range slices.Sorted(maps.Keys(modes)) { // a directory before its content
		archive = appendEntry(archive, name[1:], modes[name], files[name])
	}
	return appendEntry(archive, "TRAILER!!!", 0, nil)
}

// appendEntry writes the format "newc" of Documentation/driver-api/early-userspace/buffer-format.rst. Fields are
// eight hexadecimal digits; names and contents are padded to four bytes.
func appendEntry(archive []byte, name string, mode int, content []byte) []byte {
	const links, noDevice, noChecksum = 1, 0, 0
	archive = append(archive, "070701"...)
	for _, field := range []int{
		0, mode, 0, 0, links, 0, len(content), // inode, mode, owner, group, links, time, size
		noDevice, noDevice, noDevice, noDevice, len(name) + 1, noChecksum,
	} {
		archive = fmt.Appendf(archive, "%08X", field)
	}
	for _, part := range [][]byte{[]byte(name + "\x00"), content} {
		archive = append(archive, part...)
		archive = append(archive, make([]byte, -len(archive)&3)...)
	}
	return archive
}

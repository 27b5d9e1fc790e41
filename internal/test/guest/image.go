package guest

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/test/guest/kernels"
	"github.com/cnikit/cnikit/internal/test/guest/wire"
)

// writeImage writes the guest's initial file system to a file.
func writeImage(file string, kernel *kernels.Kernel, initProgram string, o Options) error {
	run, root := wire.Run{Args: o.Args, Env: inherited()}, "/"
	if o.Host {
		dir, err := os.Getwd()
		if err != nil {
			return err
		}
		run.Host, root = &wire.Host{Dir: dir, Modules: kernel.Modules()}, wire.Upper
		run.Env = append(run.Env, hostEnvironment()...)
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
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	image := newCPIO(f)
	image.file(wire.Order, order)
	copies := map[string]string{wire.Init: initProgram, path.Join(root, wire.Program): o.Program}
	for i, module := range modules {
		copies[path.Join(wire.Modules, fmt.Sprintf("%04d-%s", i, path.Base(module)))] = module
	}
	err = image.copy(copies)
	for _, name := range slices.Sorted(maps.Keys(o.Files)) {
		if !path.IsAbs(name) {
			err = errors.Join(err, fmt.Errorf("file %q: the path is not absolute", name))
		}
		image.file(path.Join(root, name), o.Files[name])
	}
	return errors.Join(err, image.close(), f.Close())
}

// inherited returns the environment variables that a test in a guest gets from the test
// that boots it: all its requirements must be met, and its size is the same.
func inherited() []string {
	env := []string{"CI=true"}
	if scale, ok := os.LookupEnv("CNIKIT_SCALE"); ok {
		env = append(env, "CNIKIT_SCALE="+scale)
	}
	return env
}

// hostEnvironment returns the variables with which a guest finds the host's programs and caches.
func hostEnvironment() []string {
	env := []string{"CGO_ENABLED=0", "GOPROXY=off"}
	for _, name := range []string{"PATH", "HOME", "XDG_CACHE_HOME", "GOCACHE", "GOFLAGS", "GOMODCACHE", "GOPATH"} {
		if value, ok := os.LookupEnv(name); ok {
			env = append(env, name+"="+value)
		}
	}
	return env
}

// copy adds files of this machine, by their names in the guest.
func (w *cpioWriter) copy(files map[string]string) error {
	for _, name := range slices.Sorted(maps.Keys(files)) {
		content, err := os.ReadFile(files[name])
		if err != nil {
			return err
		}
		w.file(name, content)
	}
	return nil
}

// cpioWriter writes an archive that the kernel accepts as its initial file system: the
// format "newc" of Documentation/driver-api/early-userspace/buffer-format.rst. Fields are
// eight hexadecimal digits; names and contents are padded to four bytes. The first error
// is returned by close.
type cpioWriter struct {
	to   *bufio.Writer
	size int // bytes written so far
	made map[string]bool
	err  error
}

func newCPIO(to io.Writer) *cpioWriter {
	return &cpioWriter{to: bufio.NewWriterSize(to, 1<<20), made: map[string]bool{"/": true, ".": true}}
}

const (
	directoryMode  = 0o040755
	executableMode = 0o100755
)

// file adds an executable file, and the directories above it.
func (w *cpioWriter) file(name string, content []byte) {
	w.directory(path.Dir(name))
	w.entry(name, executableMode, content)
}

func (w *cpioWriter) directory(name string) {
	if w.made[name] {
		return
	}
	w.made[name] = true
	w.directory(path.Dir(name))
	w.entry(name, directoryMode, nil)
}

// close ends the archive and returns the first error.
func (w *cpioWriter) close() error {
	w.entry("TRAILER!!!", 0, nil)
	if w.err != nil {
		return w.err
	}
	return w.to.Flush()
}

func (w *cpioWriter) entry(name string, mode uint32, content []byte) {
	name = strings.TrimPrefix(name, "/")
	const links, noDevice, noChecksum = 1, 0, 0
	w.write([]byte("070701"))
	for _, field := range []int{
		0, int(mode), 0, 0, links, 0, len(content), // inode, mode, owner, group, links, time, size
		noDevice, noDevice, noDevice, noDevice, len(name) + 1, noChecksum,
	} {
		w.write(fmt.Appendf(nil, "%08X", field))
	}
	w.write([]byte(name + "\x00"))
	w.pad()
	w.write(content)
	w.pad()
}

func (w *cpioWriter) pad() { w.write(make([]byte, -w.size&3)) }

func (w *cpioWriter) write(content []byte) {
	if w.err != nil {
		return
	}
	_, w.err = w.to.Write(content)
	w.size += len(content)
}

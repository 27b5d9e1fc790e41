// Command init is the first process of a guest: it sets up an ordinary system on the bare
// kernel, runs one program, and reports the result. Package guest adds it to the guest's
// file system.
package main

import (
	"archive/tar"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/guest/wire"
)

func main() {
	// If run returns, the report was not sent. The host detects this, and the console
	// shows the reason.
	fmt.Fprintln(os.Stderr, "init:", run())
	fmt.Fprintln(os.Stderr, "init:", unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF))
}

// run sets up the system, runs the program, and ends the machine: it returns only after
// an error.
func run() error {
	if os.Getpid() != 1 {
		return errors.New("this is the first process of a guest, not a command to call")
	}
	content, err := os.ReadFile(wire.Order)
	if err != nil {
		return err
	}
	var order wire.Run
	if err := json.Unmarshal(content, &order); err != nil {
		return fmt.Errorf("read %s: %w", wire.Order, err)
	}
	if err := loadModules(); err != nil {
		return err
	}
	if order.Host != nil {
		if err := enterHost(order.Host); err != nil {
			return fmt.Errorf("use the host's files: %w", err)
		}
	}
	if err := mountAll(temporary(order)); err != nil {
		return err
	}
	if err := raiseLoopback(); err != nil {
		return fmt.Errorf("set loopback up: %w", err)
	}
	if err := seedRandom(); err != nil {
		return fmt.Errorf("seed the random numbers: %w", err)
	}
	leave, err := prepareExit()
	if err != nil {
		return err
	}
	status, err := execute(order)
	if err != nil {
		return err
	}
	if err := report(status); err != nil {
		return fmt.Errorf("report: %w", err)
	}
	return leave()
}

// execute runs the program and returns its exit status. It does not wait for orphans: the
// machine ends with the program.
func execute(order wire.Run) (int, error) {
	output, err := openPort(wire.OutputPort)
	if err != nil {
		return 0, err
	}
	program := exec.Command(wire.Program, order.Args...)
	program.Dir = "/guest"
	if order.Host != nil {
		program.Dir = order.Host.Dir
	}
	program.Env = append(environment(temporary(order)), order.Env...)
	program.Stdout, program.Stderr = output, output // the file itself, without a copying goroutine
	err = program.Run()
	if exit := (*exec.ExitError)(nil); err != nil && !errors.As(err, &exit) {
		return 0, errors.Join(fmt.Errorf("run the program: %w", err), output.Close())
	}
	if err := closePort(output); err != nil {
		return 0, err
	}
	state := program.ProcessState.Sys().(syscall.WaitStatus)
	if state.Signaled() {
		return 128 + int(state.Signal()), nil
	}
	return state.ExitStatus(), nil
}

// temporary returns the directory for temporary files. The host's /tmp stays visible, because it may have the sources.
func temporary(order wire.Run) string {
	if order.Host != nil {
		return "/gtmp"
	}
	return "/tmp"
}

func environment(tmp string) []string {
	var name unix.Utsname
	_ = unix.Uname(&name) // fails only for an invalid pointer
	return []string{
		"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
		"HOME=/root", "TMPDIR=" + tmp,
		wire.ReleaseVariable + "=" + unix.ByteSliceToString(name.Release[:]),
		wire.OutVariable + "=" + wire.Out,
	}
}

// prepareExit returns the function that ends the machine. It runs before the program, which may lock the kernel down.
func prepareExit() (leave func() error, err error) {
	if runtime.GOARCH != "amd64" {
		return func() error { return unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF) }, nil
	}

	port, err := os.OpenFile("/dev/port", os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	return func() error {
		runtime.LockOSThread() // a thread without other work
		_, err := port.WriteAt([]byte{wire.ExitValue}, wire.ExitPort)
		return fmt.Errorf("the machine did not end: %w", err)
	}, nil
}

// openPort opens a serial port that transmits bytes unchanged.
func openPort(name string) (*os.File, error) {
	f, err := os.OpenFile(name, os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, err
	}
	settings, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", name, err), f.Close())
	}
	settings.Iflag, settings.Lflag = 0, 0
	settings.Oflag &^= unix.OPOST
	if err := unix.IoctlSetTermios(int(f.Fd()), unix.TCSETS, settings); err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", name, err), f.Close())
	}
	return f, nil
}

// closePort waits until all bytes are written (tcdrain(3)) before it closes the port.
func closePort(f *os.File) error {
	return errors.Join(unix.IoctlSetInt(int(f.Fd()), unix.TCSBRK, 1), f.Close())
}

// report writes the exit status and the files of the program.
func report(status int) error {
	port, err := openPort(wire.ReportPort)
	if err != nil {
		return err
	}
	archive := tar.NewWriter(port)
	text := strconv.Itoa(status)
	err = archive.WriteHeader(&tar.Header{Name: wire.Status, Mode: 0o644, Size: int64(len(text))})
	if err == nil {
		_, err = io.WriteString(archive, text)
	}
	if err == nil {
		err = archive.AddFS(os.DirFS(wire.Out))
	}
	return errors.Join(err, archive.Close(), closePort(port))
}

// mountAll mounts the file systems that programs expect.
func mountAll(tmp string) error {
	for _, m := range []struct{ what, where string }{
		{"proc", "/proc"},
		{"sysfs", "/sys"},
		{"devtmpfs", "/dev"},
		{"tmpfs", tmp},
		{"tmpfs", "/run"},
		{"bpf", "/sys/fs/bpf"},
		{"cgroup2", "/sys/fs/cgroup"},
		{"tracefs", "/sys/kernel/tracing"},
	} {
		if err := os.MkdirAll(m.where, 0o755); err != nil {
			return err
		}
		if err := unix.Mount(m.what, m.where, m.what, 0, ""); err != nil && !errors.Is(err, unix.EBUSY) {
			return fmt.Errorf("mount %s: %w", m.where, err)
		}
	}
	return errors.Join(os.Chmod(tmp, 0o1777), os.MkdirAll(wire.Out, 0o755), os.MkdirAll("/root", 0o700))
}

// enterHost makes the host's files the root. Changes stay in the guest's memory. The kernel's threads share the root
// of the first process, so the kernel finds the host's modprobe.
func enterHost(host *wire.Host) error {
	const lower, work, root = "/lower", "/work", "/new"
	type mount struct {
		what, where, kind, options string
		flags                      uintptr
	}
	mounts := []mount{
		{wire.HostTag, lower, "9p", "trans=virtio,version=9p2000.L,cache=loose,msize=512000", unix.MS_RDONLY},
		{"overlay", root, "overlay", "lowerdir=" + lower + ",upperdir=" + wire.Upper + ",workdir=" + work, 0},
	}
	if host.Usr != "" {
		mounts = append(mounts, mount{root + host.Usr, root + "/usr", "", "", unix.MS_BIND})
	}
	mounts = append(mounts, mount{lower + host.Modules, root + "/lib/modules", "", "", unix.MS_BIND})

	for _, m := range mounts {
		if err := errors.Join(os.MkdirAll(m.where, 0o755), os.MkdirAll(work, 0o755)); err != nil {
			return err
		}
		if err := unix.Mount(m.what, m.where, m.kind, m.flags, m.options); err != nil {
			return fmt.Errorf("mount %s: %w", m.where, err)
		}
	}
	if err := os.Chdir(root); err != nil {
		return err
	}
	// After chroot alone, the kernel would refuse user namespaces.
	if err := unix.Mount(".", "/", "", unix.MS_MOVE, ""); err != nil {
		return fmt.Errorf("move %s: %w", root, err)
	}
	return unix.Chroot(".")
}

// loadModules loads the modules of the host, in the order of their names.
func loadModules() error {
	entries, err := os.ReadDir(wire.Modules)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, entry := range entries {
		f, err := os.Open(filepath.Join(wire.Modules, entry.Name()))
		if err != nil {
			return err
		}
		if err := unix.FinitModule(int(f.Fd()), "", 0); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("load module %s: %w", entry.Name(), err)
		}
		if err := f.Close(); err != nil {
			return err
		}
	}
	return nil
}

// raiseLoopback brings the loopback interface up, as on every system.
func raiseLoopback() error {
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(socket) }()
	request, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_UP | unix.IFF_RUNNING)
	return unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request)
}

// seedRandom tells the kernel that it has enough entropy. Old kernels would collect it for minutes, while a DHCP
// client polls getrandom(2). Nothing in a guest is secret.
func seedRandom() error {
	device, err := unix.Open("/dev/random", unix.O_WRONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(device) }()
	const bits = 512
	return unix.IoctlSetPointerInt(device, unix.RNDADDTOENTCNT, bits)
}

package guest

import (
	"archive/tar"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/test/guest/kernels"
	"github.com/cnikit/cnikit/internal/test/guest/wire"
)

// machine is one virtual machine: its files are in dir.
type machine struct {
	qemu    string // path of the executable
	dir     string
	kernel  *kernels.Kernel
	options Options
}

const (
	initrdFile  = "initrd"
	consoleFile = "console"
	outputFile  = "output"
	reportFile  = "report"
)

// run boots the machine and returns its report. The machine has ended when run returns,
// and ends with this process.
func (m *machine) run(ctx context.Context, initProgram string) (*Result, error) {
	if err := writeImage(m.path(initrdFile), m.kernel, initProgram, m.options); err != nil {
		return nil, fmt.Errorf("make the guest's file system: %w", err)
	}
	timeout := cmp.Or(m.options.Timeout, 8*time.Minute)
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("did not end within %v", timeout))
	defer cancel()

	err := m.emulate(ctx)
	if err != nil && m.crashedWhileBooting() {
		err = m.emulate(ctx)
	}

	console, consoleErr := os.ReadFile(m.path(consoleFile))
	output, outputErr := os.ReadFile(m.path(outputFile))
	report, reportErr := os.ReadFile(m.path(reportFile))
	result := &Result{Release: m.kernel.Release, Console: console, Output: output}
	if err == nil {
		err = errors.Join(consoleErr, outputErr, reportErr, result.parse(report))
	}
	if err != nil {
		return nil, &Error{Release: result.Release, Err: err, Output: result.Output, Console: result.Console}
	}
	return result, nil
}

func (m *machine) path(name string) string { return filepath.Join(m.dir, name) }

// crashedWhileBooting reports whether the kernel had an oops before init loaded a module or the program wrote anything.
// That rarely happens in the emulator on a busy machine, and says nothing about the program.
func (m *machine) crashedWhileBooting() bool {
	console, _ := os.ReadFile(m.path(consoleFile)) // run reports errors
	output, _ := os.ReadFile(m.path(outputFile))
	return len(output) == 0 && regexp.MustCompile(`Modules linked in:\r?\n`).Match(console)
}

// emulate runs qemu until the machine has reported completely.
func (m *machine) emulate(ctx context.Context) error {
	var said bytes.Buffer
	qemu := exec.CommandContext(ctx, m.qemu, m.args()...) // killed by its process ID when ctx is done
	qemu.Stdout, qemu.Stderr = &said, &said
	endsWithParent(qemu)
	// The kernel ends qemu with the thread that started it, so the thread must stay.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	err := qemu.Run()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	var exit *exec.ExitError
	switch {
	case errors.As(err, &exit) && exit.ExitCode() == wire.ExitValue<<1|1:
		return nil
	case err != nil:
		return fmt.Errorf("run qemu: %w\n%s", err, &said)
	case m.kernel.Arch == "arm64": // a panic looks like a power-off there, but leaves no report
		return nil
	default:
		return errors.New("the machine ended before the program did: the kernel panicked, or was shut down")
	}
}

// args returns the options of the smallest sufficient machine. After a panic it ends
// instead of restarting.
func (m *machine) args() []string {
	cmdline := append([]string{
		"console=ttyS0", "loglevel=5", "panic=-1", "oops=panic",
		"no_timer_check", // counts the interrupts of a short time, in which a busy machine may not run the emulator
	}, m.options.Cmdline...)
	args := []string{
		"-nodefaults", "-no-user-config", "-display", "none", "-no-reboot", "-accel", "tcg",
		"-m", strconv.Itoa(cmp.Or(m.options.Memory, 512)), "-smp", strconv.Itoa(cmp.Or(m.options.CPUs, 1)),
		"-kernel", m.kernel.Image, "-initrd", m.path(initrdFile), "-append", strings.Join(cmdline, " "),
	}
	if m.options.Host {
		args = append(args,
			"-virtfs", "local,path=/,readonly=on,security_model=none,multidevs=remap,mount_tag="+wire.HostTag,
			"-icount", "shift=0") // an instruction takes a nanosecond
	}

	serialPort := "isa-serial"
	if m.kernel.Arch == "arm64" {
		serialPort = "pci-serial"
		args = append(args, "-machine", "virt", "-cpu", "neoverse-n1")
	} else {
		args = append(args, "-machine", "q35", "-cpu", "qemu64",
			"-device", fmt.Sprintf("isa-debug-exit,iobase=%#x,iosize=1", wire.ExitPort))
	}
	for _, name := range []string{consoleFile, outputFile, reportFile} {
		path := strings.ReplaceAll(m.path(name), ",", ",,")
		args = append(args, "-chardev", "file,id="+name+",path="+path, "-device", serialPort+",chardev="+name)
	}
	return args
}

// parse reads the report: a tar archive that begins with the exit status.
func (r *Result) parse(report []byte) error {
	r.Files = map[string][]byte{}
	archive := tar.NewReader(bytes.NewReader(report))
	for first := true; ; first = false {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) && !first {
			return nil
		}
		var content []byte
		if err == nil {
			content, err = io.ReadAll(archive)
		}
		if err == nil && first {
			r.Status, err = status(header.Name, content)
		}
		if err != nil {
			return fmt.Errorf("read the guest's report: %w", err)
		}
		if !first && !header.FileInfo().IsDir() {
			r.Files[header.Name] = content
		}
	}
}

func status(name string, content []byte) (int, error) {
	if name != wire.Status {
		return 0, fmt.Errorf("it begins with %q, not with %q", name, wire.Status)
	}
	return strconv.Atoi(string(content))
}

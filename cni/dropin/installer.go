package dropin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/confdir"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/internal/watch"
)

const (
	fixConfDir = "check that -conf-dir is the runtime's directory"
	fixBinDir  = "check that -bin-dir is the runtime's directory"

	noConfig = "{}"
)

// reloads is how often the runtime must read the drop-in, so that a backup or a user's cat does not pass for it.
const reloads = 3

// An installer keeps one plugin in the pod network of one node.
type installer struct {
	name         string
	handler      cni.Handler
	prerequisite Prerequisite
	log          *slog.Logger

	confDir, binDir, statusFile string
	executableOnly              bool

	resync      time.Duration // between rounds without an event
	readTimeout time.Duration // for the runtime to react to the reloads
	grace       time.Duration // before the drop-in of a former network is removed

	content    []byte   // of the drop-in
	versions   []string // that the plugin supports
	executable *install.Executables

	lock     *os.File      // nil: not held
	loaded   disk.Identity // of the drop-in that the runtime has read
	loadedAt time.Time     // zero: it has read none

	prerequisiteMet bool // at least once
}

func newInstaller(name string, h cni.Handler) *installer {
	return &installer{
		name: name, handler: h, prerequisite: noPrerequisite{},
		resync: 2 * time.Second, readTimeout: 5 * time.Second, grace: 30 * time.Second,
	}
}

// dropInPath returns a name that nobody would give to a file of their own, because we remove it from every network.
func (in *installer) dropInPath(network string) string {
	return filepath.Join(in.confDir, network, "50-"+in.name+".managed.conf")
}

func (in *installer) executablePath() string { return filepath.Join(in.binDir, in.name) }

// install keeps the plugin on the node until ctx ends.
func (in *installer) install(ctx context.Context, config string) error {
	in.clearStatus()
	defer in.clearStatus()
	defer in.unlock()

	if err := in.prepare(ctx, config); err != nil {
		return err
	}
	if err := in.maintain(ctx); err != nil {
		return err
	}
	return in.uninstallIfRemoved(context.WithoutCancel(ctx))
}

// A removalDetector is a Prerequisite that stops working without its installer, as kubepod's credentials do.
type removalDetector interface {
	// Removed returns a reason if no installer will follow this one, and "" in any doubt.
	Removed(ctx context.Context, executable string) (reason string)
}

// uninstallIfRemoved usually leaves everything in place, because SIGTERM also precedes an upgrade or a reboot.
func (in *installer) uninstallIfRemoved(ctx context.Context) error {
	detector, ok := in.prerequisite.(removalDetector)
	if !ok || in.executableOnly || !in.isInstalled() {
		return nil
	}
	if in.tryLock() != nil {
		return nil // the plugin belongs to another installer
	}

	reason := detector.Removed(ctx, in.executablePath())
	if reason == "" {
		return nil
	}

	in.log.Info("uninstalling the plugin", "reason", reason)
	return in.uninstall(ctx, false)
}

// maintain runs a round after each change, and returns nil when ctx ends.
func (in *installer) maintain(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	defer watcher.Wait()
	defer cancel()

	changed := make(chan struct{}, 1)
	notify := func() { wait.Notify(changed) }
	files := map[string]func(){in.executablePath(): notify}
	if !in.executableOnly {
		files[filepath.Join(in.confDir, watch.AnyFile)] = notify
	}
	watcher.Go(func() { watch.Files(ctx, in.log, files) })

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-time.After(in.resync):
		}

		cause := in.round(ctx)
		if cause != nil {
			in.loadedAt = time.Time{}
		}

		// An earlier drop-in may still be active after a failed round, so its prerequisite must stay current.
		if in.lock != nil && in.isInstalled() {
			cause = cmp.Or(cause, in.prerequisite.Ensure(ctx, in.executablePath()))
		}

		if ctx.Err() != nil {
			return nil
		}
		if err := in.report(cause); err != nil {
			return err
		}
	}
}

func (in *installer) isInstalled() bool {
	_, err := os.Lstat(in.executablePath())
	return err == nil
}

// prepare validates all that does not depend on the node.
func (in *installer) prepare(ctx context.Context, config string) error {
	if in.executableOnly && config != noConfig {
		return errors.New("-config has no effect with -executable-only; configure the plugin in the network that uses it")
	}

	keys, err := in.render(config)
	if err != nil {
		return fmt.Errorf("-config=%s: %w", document.Short(config), err)
	}
	if err := in.askPlugin(ctx, keys); err != nil {
		return err
	}
	in.content = append(keys.Encode(), '\n')

	in.executable, err = install.NewExecutables(in.name+".dropin", in.binDir, install.ExecutablesOptions{
		From: "/proc/self", Names: []string{in.name}, Sources: map[string]string{in.name: "exe"},
	})
	if err != nil {
		return err
	}
	return in.report(errors.New("the installer is starting"))
}

// round brings the node up to date, or returns the reason why new pods may lack this version of the plugin. An earlier
// drop-in stays after an error, because pods must not silently start without a plugin that may protect them.
func (in *installer) round(ctx context.Context) error {
	if err := in.tryLock(); err != nil {
		return err
	}
	if in.executableOnly {
		return in.installExecutable(ctx)
	}

	n, err := in.findNetwork()
	if err != nil {
		return err
	}

	err = in.checkNetwork(n)
	if errors.Is(err, errDuplicate) { // the other entry serves the pods
		return errors.Join(err, in.removeDropIn(n.dropIn))
	}
	if err != nil {
		return err
	}

	if err := in.writeFiles(ctx, n.dropIn); err != nil {
		return err
	}
	if err := in.awaitRuntime(ctx, n); err != nil {
		return err
	}

	// Some networks remove their conflist while they restart, which briefly makes another file the first.
	if time.Since(in.loadedAt) < in.grace {
		return nil
	}
	return in.removeDropInsExcept(n.dropIn)
}

// meetPrerequisite keeps a release off the node until it can work there. Later failures must not hold up repairs.
func (in *installer) meetPrerequisite(ctx context.Context) error {
	if in.prerequisiteMet {
		return nil
	}

	err := in.prerequisite.Ensure(ctx, in.executablePath())
	in.prerequisiteMet = err == nil
	return err
}

func (in *installer) installExecutable(ctx context.Context) error {
	if err := in.meetPrerequisite(ctx); err != nil {
		return err
	}
	return in.executable.Install(ctx)
}

// writeFiles installs the executable before the drop-in that needs it. The drop-in is staged even earlier, so that a
// full disk cannot leave the new executable with the old configuration.
func (in *installer) writeFiles(ctx context.Context, path string) error {
	if present, _ := confdir.ReadDropIn(path); bytes.Equal(present, in.content) {
		if !in.isInstalled() { // no pod can start or stop, so don't wait for the prerequisite
			return in.executable.Install(ctx)
		}
		return in.installExecutable(ctx)
	}

	if err := in.meetPrerequisite(ctx); err != nil {
		return err
	}
	if err := disk.MakeDir(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	staged, err := disk.Stage(path, "."+in.name+".*.tmp", bytes.NewReader(in.content), 0o644)
	if err != nil {
		return err
	}

	if err := in.executable.Install(ctx); err != nil {
		return errors.Join(err, disk.Discard(staged, path))
	}
	if err := disk.Commit(staged, path); err != nil {
		return err
	}

	in.log.Info("wrote the drop-in", "file", path)
	return errors.Join(in.reload(), in.report(errors.New("the runtime has yet to load the new drop-in")))
}

// awaitRuntime returns nil once the runtime has read the present drop-in. Old runtimes ignore it silently.
func (in *installer) awaitRuntime(ctx context.Context, n network) error {
	if _, err := chain.Load(n.conflist); err != nil { // another program's drop-in can break the whole network
		return err
	}

	info, err := os.Stat(n.dropIn)
	if err != nil {
		return err
	}
	file, _ := disk.Identify(info)
	if file == in.loaded && !in.loadedAt.IsZero() {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, in.readTimeout)
	defer cancel()
	for range reloads {
		err := confdir.AwaitRead(ctx, n.dropIn, in.reload)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return fmt.Errorf("the container runtime does not read %s; drop-ins need containerd 2.1 or CRI-O 1.33, "+
				"so upgrade it, or %s", n.dropIn, fixConfDir)
		}
		if err != nil {
			return err
		}
	}

	in.loaded, in.loadedAt = file, time.Now()
	return nil
}

// tryLock keeps two releases of a plugin from overwriting each other's files.
func (in *installer) tryLock() (err error) {
	if in.lock != nil && flock.InPlace(in.lock) {
		return nil
	}

	dir, fix := in.confDir, fixConfDir
	if in.executableOnly {
		dir, fix = in.binDir, fixBinDir
	}

	in.unlock()
	path := filepath.Join(dir, "."+in.name+".lock")
	in.lock, err = flock.TryLock(func() (*os.File, error) { return os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600) })
	if errors.Is(err, flock.ErrHeld) {
		return fmt.Errorf("another installer of %s runs on this node; stop it first, and don't use maxSurge", in.name)
	}
	if err != nil {
		return fmt.Errorf("%w; %s, and is writable", err, fix)
	}
	return nil
}

func (in *installer) unlock() {
	flock.Unlock(in.lock)
	in.lock = nil
}

// reload makes the runtime read its configuration again. It does so after any write in its directory, but does not
// watch the drop-ins. Truncation counts as a write, and works on a full disk.
func (in *installer) reload() error { return in.lock.Truncate(0) }

func (in *installer) uninstall(ctx context.Context, stay bool) error {
	if err := in.tryLock(); err != nil {
		return err
	}
	defer in.unlock()

	in.clearStatus() // of an installer that was killed
	if err := in.removeAllDropIns(); err != nil {
		return err
	}
	if err := in.prerequisite.Remove(in.executablePath()); err != nil {
		return err
	}
	if err := disk.Remove(in.lock.Name()); err != nil || !stay {
		return err
	}

	defer in.clearStatus()
	if err := in.report(nil); err != nil {
		return err
	}
	<-ctx.Done()
	return nil
}

func (in *installer) removeAllDropIns() error {
	if in.executableOnly {
		return nil
	}
	if found, _ := filepath.Glob(in.dropInPath("*")); len(found) == 0 {
		in.log.Warn("found no drop-in; if the plugin is installed, "+fixConfDir, "dir", in.confDir)
	}

	if err := in.removeDropInsExcept(""); err != nil {
		return err
	}
	return in.reload() // an earlier attempt may have been killed before its reload
}

func (in *installer) removeDropInsExcept(keep string) error {
	entries, err := os.ReadDir(in.confDir)
	for _, e := range entries {
		if path := in.dropInPath(e.Name()); path != keep {
			err = errors.Join(err, in.removeDropIn(path))
		}
	}
	return err
}

// removeDropIn also removes the network's directory if that is empty then.
func (in *installer) removeDropIn(path string) error {
	if _, err := os.Lstat(path); err != nil {
		return nil // absent, or somewhere that we could not have written to
	}
	if err := disk.Remove(path); err != nil {
		return err
	}

	_ = syscall.Rmdir(filepath.Dir(path)) // os.Remove would also remove a link to a full directory
	in.log.Info("removed the drop-in", "file", path)
	return in.reload()
}

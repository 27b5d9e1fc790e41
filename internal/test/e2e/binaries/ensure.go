package binaries

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Options configure [Ensure].
type Options struct {
	Log io.Writer // gets a line when a build or a wait begins, and when a build ends; nil discards
	// the cache; default $CNIKIT_E2E_CACHE, else cnikit/e2e in the user's cache directory, else .cache/e2e in
	// the repository
	Dir string
}

// Ensure returns the programs, and builds the programs that the cache lacks: a complete build
// takes minutes, a complete cache milliseconds. The working directory must be in a checkout. One
// process at a time builds into a cache; the others wait for it and use its results. A build that
// fails, is killed or is cancelled with ctx leaves only complete parts. The error of a build ends
// with the last output of the go command.
func Ensure(ctx context.Context, o Options) (*Set, error) {
	repository, err := findRepository()
	if err != nil {
		return nil, err
	}
	parts, err := allParts(repository)
	if err != nil {
		return nil, err
	}
	return ensure(ctx, repository, parts, o)
}

func ensure(ctx context.Context, repository string, parts []part, o Options) (_ *Set, err error) {
	defer func() {
		if cause := context.Cause(ctx); err != nil && cause != nil && !errors.Is(err, cause) {
			err = fmt.Errorf("%w: %w", cause, err) // a killed command reports only the signal
		}
	}()
	dir, err := cacheDir(o.Dir, repository)
	if err != nil {
		return nil, err
	}
	c := &cache{repository: repository, dir: dir, log: cmp.Or(o.Log, io.Discard)}
	set := &Set{dirs: map[string]string{}}
	var missing []part
	for _, p := range parts {
		dir, found, err := c.find(ctx, p)
		if err != nil {
			return nil, fmt.Errorf("look for %s: %w", p.name, err)
		}
		set.dirs[p.name] = dir
		if !found {
			missing = append(missing, p)
		}
	}
	if len(missing) > 0 {
		if err := c.complete(ctx, missing); err != nil {
			return nil, err
		}
	}
	return set, nil
}

// complete builds the missing parts while the lock is held.
func (c *cache) complete(ctx context.Context, missing []part) error {
	if err := os.MkdirAll(c.dir, 0o755); err != nil {
		return fmt.Errorf("make the cache: %w", err)
	}
	lock, err := c.lock(ctx)
	if err != nil {
		return err
	}
	defer flock.Unlock(lock)
	if err := c.prune(); err != nil {
		return fmt.Errorf("clean the cache: %w", err)
	}
	for _, p := range missing {
		dir, found, err := c.find(ctx, p) // the process that held the lock may have built it
		if err == nil && !found {
			err = c.add(ctx, p, dir)
		}
		if err != nil {
			return fmt.Errorf("build %s: %w", p.name, err)
		}
	}
	return nil
}

// lock prevents other processes from building into the cache until it is unlocked.
func (c *cache) lock(ctx context.Context) (*os.File, error) {
	open := func() (*os.File, error) {
		return os.OpenFile(filepath.Join(c.dir, lockName), os.O_CREATE|os.O_RDWR, 0o600)
	}
	f, err := flock.TryLock(open)
	if errors.Is(err, flock.ErrHeld) {
		fmt.Fprintln(c.log, "waiting for another process, which builds into the same cache")
		f, err = flock.Lock(ctx, 200*time.Millisecond, open)
	}
	return f, err
}

// cacheDir returns the absolute path of the cache, because each build runs in the directory of its
// module.
func cacheDir(dir, repository string) (string, error) {
	dir = cmp.Or(dir, os.Getenv("CNIKIT_E2E_CACHE"))
	if dir != "" {
		return filepath.Abs(dir)
	}
	if user, err := os.UserCacheDir(); err == nil {
		return filepath.Join(user, "cnikit", "e2e"), nil
	}
	return filepath.Join(repository, ".cache", "e2e"), nil
}

// findRepository returns the checkout that contains the working directory. The programs belong to
// modules outside of this one, so they cannot be embedded.
func findRepository() (string, error) {
	start, err := os.Getwd()
	if err != nil {
		return "", fmt.Errorf("find the repository: %w", err)
	}
	for dir := start; ; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, components, "go.mod")); err == nil {
			return dir, nil
		}
		if dir == filepath.Dir(dir) {
			return "", fmt.Errorf("find the repository: %s is not below a directory that has %s/go.mod; run it in a checkout",
				start, components)
		}
	}
}

// Set has the programs that [Ensure] found or built. Its files are shared and must not be changed.
type Set struct {
	dirs map[string]string // part: its directory
}

// Path returns the absolute path of a program. All programs in one directory have one prefix:
//
//	kube/{etcd,kube-apiserver,kube-controller-manager,kube-scheduler,kubelet,kubectl,kube-proxy}
//	containerd-1.6/{containerd,containerd-shim-runc-v2,ctr}
//	containerd-2.4/{containerd,containerd-shim-runc-v2,ctr}
//	cni/{bridge,host-local,loopback,portmap}
//	suite/{e2e.test,ginkgo,agnhost,regression-issue-74839,coredns}
//	pause
//	trace
//	janitor
//
// It panics for an unknown prefix.
func (s *Set) Path(name string) string {
	part, program, nested := strings.Cut(name, "/")
	dir, ok := s.dirs[part]
	if !ok {
		panic(fmt.Sprintf("binaries: no part of the set has %q", name))
	}
	if !nested {
		program = part
	}
	return filepath.Join(dir, program)
}

// buildEnv returns the environment of the go command. A module may need a newer Go than the
// installed one, which the go command then downloads; the user's flags would change the result.
func buildEnv() []string {
	return append(os.Environ(), "CGO_ENABLED=0", testenv.Toolchain(), "GOFLAGS=-mod=readonly", "GOWORK=off",
		"GOOS="+runtime.GOOS, "GOARCH="+runtime.GOARCH)
}

// build runs "go build" into a directory. It has a low priority, because tests may run at the same
// time, and ends with ctx, together with its compilers.
func (p part) build(ctx context.Context, repository, dir string) error {
	ldflags := []string{"-s", "-w"}
	for _, stamp := range p.stamps {
		ldflags = append(ldflags, "-X", stamp)
	}
	args := append([]string{"-n", "19", "go", "build", "-o", dir + string(filepath.Separator),
		"-ldflags=" + strings.Join(ldflags, " ")}, flags()...)
	cmd := exec.CommandContext(ctx, "nice", append(args, p.packages...)...)
	cmd.Dir = filepath.Join(repository, p.module)
	cmd.Env = buildEnv()
	if p.cgo {
		cmd.Env = append(cmd.Env, "CGO_ENABLED=1")
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = 10 * time.Second // for pipes that a compiler still holds
	var output strings.Builder
	cmd.Stdout, cmd.Stderr = &output, &output
	// The kernel sends Pdeathsig when the thread ends that started the process.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("go build: %w\n%s", err, &output)
	}
	for _, alias := range p.aliases {
		if err := os.Symlink(p.programs()[0], filepath.Join(dir, alias)); err != nil {
			return err
		}
	}
	return nil
}

// EnsureFlannel is [Ensure] for the programs of flannel, which only one long test needs:
//
//	flannel/{flannel,install_conf,plugin}
//
// The first is flanneld. It needs a C compiler, and the C library of this machine.
func EnsureFlannel(ctx context.Context, o Options) (*Set, error) {
	const module, flannel = e2e + "/flannel", "github.com/flannel-io/flannel"
	repository, err := findRepository()
	if err != nil {
		return nil, err
	}
	return ensure(ctx, repository, []part{{
		name: "flannel", module: module, inputs: []string{module}, cgo: true,
		packages: []string{flannel, flannel + "/cmd/install_conf", "./plugin"},
	}}, o)
}

// EnsureClusterSuite is [Ensure] for the conformance suite of ClusterNetworkPolicy, which only one long test needs:
//
//	clustersuite
func EnsureClusterSuite(ctx context.Context, o Options) (*Set, error) {
	repository, err := findRepository()
	if err != nil {
		return nil, err
	}
	return ensure(ctx, repository, []part{{
		name: "clustersuite", module: clusterSuite, inputs: []string{clusterSuite}, packages: []string{"../clustersuite"},
	}}, o)
}

// ClusterPolicyCRD returns the version of that suite, and the file with its definition of ClusterNetworkPolicy, of the
// experimental channel. It downloads the module, and does not build anything.
func ClusterPolicyCRD(ctx context.Context) (version, file string, _ error) {
	repository, err := findRepository()
	if err != nil {
		return "", "", err
	}
	out, err := goOutput(ctx, filepath.Join(repository, clusterSuite),
		"mod", "download", "-json", "sigs.k8s.io/network-policy-api")
	var module struct{ Version, Dir string }
	if err == nil {
		err = json.Unmarshal(out, &module)
	}
	if err != nil {
		return "", "", fmt.Errorf("go mod download: %w", err)
	}
	const definition = "config/crd/experimental/policy.networking.k8s.io_clusternetworkpolicies.yaml"
	return module.Version, filepath.Join(module.Dir, definition), nil
}

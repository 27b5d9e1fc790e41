package binaries

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/disk"
)

const (
	lockName   = "lock"
	tmpPrefix  = ".building-"
	keepUnused = 30 * 24 * time.Hour
)

// cache stores each part in a directory that is named by its key. A directory appears when it is
// complete, and is not changed afterwards; its modification time is the time of its last use.
type cache struct {
	repository string
	dir        string
	log        io.Writer
}

// find returns the directory of a part, and whether it exists. It marks the part as used.
func (c *cache) find(ctx context.Context, p part) (dir string, found bool, err error) {
	key, err := p.key(ctx, c.repository)
	if err != nil {
		return "", false, err
	}
	dir = filepath.Join(c.dir, p.name+"-"+key)
	for _, program := range p.programs() {
		if _, err := os.Stat(filepath.Join(dir, program)); err != nil {
			return dir, false, nil // the build reports or repairs any fault
		}
	}
	now := time.Now()
	return dir, true, os.Chtimes(dir, now, now)
}

// add builds a part and moves it to its directory. The caller holds the lock.
func (c *cache) add(ctx context.Context, p part, dir string) error {
	began := time.Now()
	fmt.Fprintf(c.log, "%s: building into %s\n", p.name, dir)
	tmp, err := os.MkdirTemp(c.dir, tmpPrefix)
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(tmp) }()
	if err := p.build(ctx, c.repository, tmp); err != nil {
		return err
	}
	syscall.Sync() // otherwise a program may be empty after a power loss
	// An existing directory lacks programs.
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	if err := disk.Commit(tmp, dir); err != nil {
		return err
	}
	fmt.Fprintf(c.log, "%s: built in %v\n", p.name, time.Since(began).Round(time.Second))
	return nil
}

// prune removes the remains of killed builds and parts that were not used for a month. The caller
// holds the lock, so builds are not running.
func (c *cache) prune() error {
	entries, err := os.ReadDir(c.dir)
	if err != nil {
		return err
	}
	kept := regexp.MustCompile(fmt.Sprintf(`-[0-9a-f]{%d}$`, 2*keyBytes))
	var errs []error
	for _, entry := range entries {
		name := filepath.Join(c.dir, entry.Name())
		left := strings.HasPrefix(entry.Name(), tmpPrefix)
		if left || kept.MatchString(entry.Name()) && unused(entry) {
			errs = append(errs, os.RemoveAll(name))
		}
	}
	return errors.Join(errs...)
}

func unused(entry fs.DirEntry) bool {
	info, err := entry.Info()
	return err == nil && time.Since(info.ModTime()) > keepUnused
}

// key identifies the result of a build by all its inputs: the sources and checksums, the flags,
// and the Go version of the build.
func (p part) key(ctx context.Context, repository string) (string, error) {
	toolchain, err := goOutput(ctx, filepath.Join(repository, p.module), // its go line may require another Go
		"env", "GOVERSION", "GOOS", "GOARCH", "GOAMD64", "GOARM64", "GOEXPERIMENT")
	if err != nil {
		return "", fmt.Errorf("ask for the Go that builds %s: %w", p.name, err)
	}
	sum := sha256.New()
	for _, text := range [][]string{{p.name, p.module, string(toolchain)}, flags(), p.packages, p.stamps, p.aliases} {
		fmt.Fprintf(sum, "%q\n", text)
	}
	for _, input := range p.inputs {
		if err := hashFiles(sum, repository, input); err != nil {
			return "", fmt.Errorf("read the sources of %s: %w", p.name, err)
		}
	}
	return hex.EncodeToString(sum.Sum(nil)[:keyBytes]), nil
}

// keyBytes is the length of a key: more than enough to distinguish a few directories.
const keyBytes = 8

// goOutput runs the go command in the directory of a module.
func goOutput(ctx context.Context, module string, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, "go", args...)
	var stderr strings.Builder
	cmd.Dir, cmd.Env, cmd.Stderr = module, buildEnv(), &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%w\n%s%s", err, out, &stderr)
	}
	return out, nil
}

// hashFiles adds the names and contents of a file, or of all files of a directory except tests.
func hashFiles(sum io.Writer, repository, input string) error {
	return filepath.WalkDir(filepath.Join(repository, input), func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || strings.HasSuffix(name, "_test.go") {
			return err
		}
		content, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		relative, err := filepath.Rel(repository, name)
		if err != nil {
			return err
		}
		_, err = fmt.Fprintf(sum, "%q %d\n%s\n", filepath.ToSlash(relative), len(content), content)
		return err
	})
}

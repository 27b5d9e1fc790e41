package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
)

const cnikit = "github.com/cnikit/cnikit"

// A source is the copy of cnikit that this program was built from. It has the examples, which go:embed cannot reach.
type source struct {
	Dir     string // may be read-only
	Version string // empty for a clone
}

// findSource locates cnikit's source: in the module cache if this program was downloaded, and otherwise in its clone.
func findSource(ctx context.Context) (source, error) {
	// A build in a clone may have a version too, from git, but only a downloaded module has a checksum.
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Sum != "" && info.Main.Replace == nil {
		return download(ctx, info.Main.Version)
	}

	_, file, _, _ := runtime.Caller(0)
	dir := filepath.Join(file, "../../..")
	if !filepath.IsAbs(file) { // -trimpath
		dir, _ = goCommand(ctx, ".", "list", "-m", "-f", "{{.Dir}}", cnikit)
	}
	if _, err := os.Stat(filepath.Join(dir, "go.mod")); err != nil || dir == "" {
		return source{}, errors.New("cannot find the clone of cnikit that this program was built in; " +
			`use "go run ./examples/cnikit-init" there, or "go run ` + cnikit + `/examples/cnikit-init@main"`)
	}
	return source{Dir: dir}, nil
}

// download finds a version in the module cache, and fetches it again if the cache was cleaned after "go install".
func download(ctx context.Context, version string) (source, error) {
	outside := os.TempDir() // the working directory may be in a module that replaces cnikit
	if _, err := goCommand(ctx, outside, "mod", "download", cnikit+"@"+version); err != nil {
		return source{}, err
	}
	dir, err := goCommand(ctx, outside, "list", "-m", "-f", "{{.Dir}}", cnikit+"@"+version)
	return source{Dir: dir, Version: version}, err
}

// goCommand runs the go command outside any workspace, and returns its output.
func goCommand(ctx context.Context, dir string, args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir = dir
	cmd.Stderr = &stderr
	cmd.Env = append(cmd.Environ(), "GOWORK=off")

	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("go %s: %w\n%s", strings.Join(args, " "), err, bytes.TrimSpace(stderr.Bytes()))
	}
	return strings.TrimSpace(string(out)), nil
}

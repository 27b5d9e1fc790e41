// Package image writes the container images that the nodes of a test cluster import. It runs the command in
// internal/tools/release, whose libraries would raise this module's versions above the SDK's, so that the two could no
// longer share compiled code. The working directory must be in a checkout.
package image

import (
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// An Image has only the listed files and links, and their parent directories.
type Image struct {
	Ref          string // with registry, path and tag, such as "localhost/cnikit:dev"
	Architecture string // as Go names it; default: this machine's
	Files        []File
	Links        map[string]string // from absolute path to target
	Entrypoint   []string
	Cmd          []string // the arguments after Entrypoint, unless a container sets its own
	Env          []string // "KEY=value"
}

// A File belongs to root.
type File struct {
	Path    string      // absolute, in the image
	Mode    fs.FileMode // default 0755
	From    string      // the absolute path of a file on this machine
	Content []byte      // if From is empty
}

// Write writes images to a tar file with an absolute path. Images with the same Ref become one image for several
// platforms.
func Write(ctx context.Context, file string, images ...Image) error {
	text, err := json.Marshal(images)
	if err != nil {
		return err
	}

	list := file + ".json"
	if err := os.WriteFile(list, text, 0o600); err != nil {
		return err
	}
	return release(ctx, "assemble", list, file)
}

// WriteNetwork writes the network's image as "make image" does, from the programs in a directory that were built in a
// clone. All paths are absolute.
func WriteNetwork(ctx context.Context, file, ref, clone, programs string) error {
	return release(ctx, "pack", clone, programs, ref, file)
}

func release(ctx context.Context, args ...string) error {
	root, err := exec.CommandContext(ctx, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/cnikit/cnikit").Output()
	if err != nil {
		return fmt.Errorf("find the checkout: %w", err)
	}

	cmd := exec.CommandContext(ctx, "go", append([]string{"run", "-buildvcs=false", "."}, args...)...)
	cmd.Dir = filepath.Join(strings.TrimSpace(string(root)), "internal/tools/release")
	cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0", testenv.Toolchain())
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("release %s: %w\n%s", args[0], err, out)
	}
	return nil
}

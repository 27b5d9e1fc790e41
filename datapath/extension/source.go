package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

// Policy applies to an extension that fails, in either phase and for any reason, if the cache does not have its hooks.
type Policy string

// The policies.
const (
	// Always does not attach the collection, and keeps the earlier programs, until the extension works.
	Always Policy = "Always"
	// Eventually attaches the collection without the extension, and with it as soon as it works.
	Eventually Policy = "Eventually"
	// BestEffort attaches the collection without the extension, until it is loaded for another reason.
	BestEffort Policy = "BestEffort"
)

// SocketName is the name of the socket in the directory of an extension.
const SocketName = "plugin.sock"

// Extension registers an extension with a host.
type Extension struct {
	Name    string // at most 253 bytes, without a slash
	Socket  string // its path
	Policy  Policy // default: Eventually
	Version string // any text; after a change, the host asks the extension again

	Timeout time.Duration // for each call; default: Options.Timeout
	UID     int           // a user that may serve the socket, besides root and the host's user
	Maps    []string      // the host's maps that the hooks may use; "*" grants all

	// Link allows the extension to hand over its object. Linked hooks are faster, and work on kernels that refuse program
	// extensions, but the host loads them with its own capabilities.
	Link bool
}

const maxName = 253

// Validate reports a field that a host cannot use.
func (e Extension) Validate() error {
	switch {
	case e.Name == "" || len(e.Name) > maxName || strings.Contains(e.Name, "/") || e.Name != validUTF8(e.Name):
		return fmt.Errorf("the name is %q: use 1 to %d bytes of UTF-8 without a slash", e.Name, maxName)
	case !slices.Contains([]Policy{"", Always, Eventually, BestEffort}, e.Policy):
		return fmt.Errorf("the policy is %q: use %s, %s or %s", e.Policy, Always, Eventually, BestEffort)
	case e.Socket == "":
		return errors.New("the socket is empty: set its path")
	case e.Timeout < 0:
		return fmt.Errorf("the timeout is %v: use a positive duration, or 0 for the default", e.Timeout)
	}
	return nil
}

// required is also true for an unknown policy, which may be a misspelled Always.
func (e Extension) required() bool { return e.Policy != Eventually && e.Policy != BestEffort }

func (e Extension) granted(name string) bool {
	return slices.Contains(e.Maps, name) || slices.Contains(e.Maps, "*")
}

// Source delivers the registered extensions. Package kube has a source for Kubernetes.
type Source interface {
	// Run calls deliver with the complete list, at first and after each change, until ctx ends. If it cannot read the
	// list, it returns the error: the host keeps the last list, and calls Run again.
	Run(ctx context.Context, deliver func([]Extension)) error
}

// Static is a fixed list of extensions.
type Static []Extension

// Run implements [Source].
func (s Static) Run(ctx context.Context, deliver func([]Extension)) error {
	deliver(s)
	<-ctx.Done()
	return nil
}

// Directory is a source with an extension for each subdirectory, whose socket is Path/name/plugin.sock.
// An extension without a socket is down; remove its directory to remove its hooks. A missing Path is empty,
// except with the policy Always: then it is an error, so that attachments wait after a reboot or without the mount.
type Directory struct {
	Path string
	Each Extension // the fields of all extensions, except Name and Socket

	// Grace is the time for which an extension keeps its hooks and maps without its directory, which systemd, for example,
	// removes during a restart. The default is 15 s; a negative value means none.
	Grace time.Duration
}

// pollInterval is the time between two reads of a socket directory. We poll because a node has few inotify instances.
const pollInterval = 250 * time.Millisecond

// Run implements [Source].
func (d Directory) Run(ctx context.Context, deliver func([]Extension)) error {
	if d.Path == "" {
		return errors.New("field Path of Directory is empty: set it to the directory of the sockets")
	}

	for seen := map[string]time.Time{}; ; {
		files, err := os.ReadDir(d.Path)
		maps.DeleteFunc(seen, func(_ string, at time.Time) bool { return time.Since(at) > cmp.Or(d.Grace, 15*time.Second) })
		pathRequired := d.Each.Policy == Always && len(seen) == 0
		if err != nil && (!errors.Is(err, fs.ErrNotExist) || pathRequired) {
			return err
		}

		for _, file := range files {
			if file.IsDir() && !strings.HasPrefix(file.Name(), ".") {
				seen[file.Name()] = time.Now()
			}
		}

		var list []Extension
		for _, name := range sortedKeys(seen) {
			e := d.Each
			e.Name, e.Socket = name, filepath.Join(d.Path, name, SocketName)
			list = append(list, e)
		}
		deliver(list)

		if !wait.Sleep(ctx, pollInterval) {
			return nil
		}
	}
}

// backoff returns the pause after a number of failures in a row.
func backoff(first time.Duration, failures int) time.Duration {
	return min(first<<min(max(failures-1, 0), 16), time.Minute)
}

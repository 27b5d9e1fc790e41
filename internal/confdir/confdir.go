// Package confdir reads a container runtime's configuration directory, and tells the runtime's reads from ours.
//
// Only its read shows that a runtime supports drop-ins, and inotify does not say who has read a file. Our programs
// therefore use [ReadDropIn], which [AwaitRead] does not notice.
package confdir

import (
	"io/fs"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/internal/document"
)

// MaxFile is the maximum size of a configuration file, in bytes.
const MaxFile = 1 << 20

// IsNetwork reports whether runtimes read a file. containerd and CRI-O read lists and single plugins together,
// including hidden files, and take the first by name as the pod network.
func IsNetwork(e fs.DirEntry) bool {
	return !e.IsDir() && slices.Contains([]string{".conf", ".conflist", ".json"}, filepath.Ext(e.Name()))
}

// ReadDropIn returns the content of a file without passing for the runtime.
func ReadDropIn(path string) ([]byte, error) {
	if content := readMapped(path); content != nil {
		return content, nil
	}
	return document.ReadFile(path, MaxFile) // for errors and special files
}

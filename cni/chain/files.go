package chain

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/names"
)

// key names a cached attachment.
type key struct{ network, containerID, ifName string }

const (
	suffix = ".json"
	// maxStem keeps names of files and temporary files well below the 255 bytes that file systems allow.
	maxStem = 200
)

func (k key) String() string { return k.network + "/" + k.containerID + "/" + k.ifName }

// fileName maps keys to file names without collisions: the parts, joined by a character that cannot occur in them,
// or a hash of that text if it is long. A readable name shows the owner of a damaged file to users and to DEL.
func (k key) fileName() string {
	return shortName(strings.Join([]string{k.network, k.containerID, url.QueryEscape(k.ifName)}, "@")) + suffix
}

// shortName returns a text for a file name, or its hash if the text is long.
func shortName(text string) string {
	if len(text) <= maxStem {
		return text
	}
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:])
}

// parseFileName is the reverse of fileName. ours reports whether name is one of our cache files. For a hashed name,
// ours is true but the key is zero.
func parseFileName(name string) (k key, ours bool) {
	stem, ok := strings.CutSuffix(name, suffix)
	if !ok {
		return key{}, false
	}
	if sum, err := hex.DecodeString(stem); err == nil && len(sum) == sha256.Size {
		return key{}, true
	}

	parts := strings.Split(stem, "@")
	if len(parts) != 3 {
		return key{}, false
	}

	ifName, err := url.QueryUnescape(parts[2])
	k = key{parts[0], parts[1], ifName}
	if err != nil || !k.valid() || k.fileName() != name {
		return key{}, false
	}
	return k, true
}

// valid reports whether the parts of a key follow the rules for names.
func (k key) valid() bool {
	return names.Identifier(k.network) == "" && names.Identifier(k.containerID) == "" && names.Interface(k.ifName) == ""
}

// temporaryPattern matches the files that writeFile has not renamed yet. They are hidden, and cache file names never
// begin with a dot.
const temporaryPattern = ".*.tmp"

// sharedTemporaryPattern matches our temporary files and directories among the files of libcni and Multus. The name
// tells GC that they are ours.
const sharedTemporaryPattern = ".cnikit-*.tmp"

// writeFile replaces path atomically by a file of mode 0600 and returns when both file and name are on disk.
func writeFile(path string, data []byte) error {
	return disk.Replace(path, temporaryPattern, data, 0o600)
}

// readFile reads a cache file; the error for a missing one is ErrNotAttached.
func readFile(path string) ([]byte, error) {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENAMETOOLONG) { // libcni does not shorten names
		return nil, ErrNotAttached
	}
	return data, err
}

func makeDir(dir string) error {
	if err := disk.MakeDir(dir, 0o700); err != nil {
		return fmt.Errorf("create cache directory: %w", err)
	}
	return nil
}

// isReadOnly reports whether a write has failed because of the mount or the permissions.
func isReadOnly(err error) bool {
	return errors.Is(err, syscall.EROFS) || errors.Is(err, fs.ErrPermission)
}

// readDir lists a directory of a cache; a missing directory is empty.
func readDir(dir string) ([]fs.DirEntry, error) {
	files, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list cache: %w", err)
	}
	return files, nil
}

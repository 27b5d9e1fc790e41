package callbacks

import (
	"errors"
	"io/fs"
	"os"
)

// LeadsNowhere reports whether a CNI_NETNS is safe for the DEL of a callback or a delegate, although it is not
// the container's namespace. Some need such a path, because they find their device or record by it.
func LeadsNowhere(path string) bool {
	_, err := os.Stat(path)
	return path != "" && (path == os.DevNull || errors.Is(err, fs.ErrNotExist))
}

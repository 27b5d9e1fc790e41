package watch

import (
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A directory that appears while the watches are set must be watched, or cause an event.
func TestDirectoryAppearsDuringArm(t *testing.T) {
	root := t.TempDir()
	for i := range 100 {
		parent := filepath.Join(root, strconv.Itoa(i))
		require.NoError(t, os.Mkdir(parent, 0o755))
		dir := filepath.Join(parent, "a", "b", "c", "d")
		w := &watcher{log: slog.New(slog.DiscardHandler), files: []*watchedFile{{path: filepath.Join(dir, "file")}}}
		require.NoError(t, w.open())
		started, made := make(chan struct{}), make(chan error)
		go func() {
			close(started)
			made <- os.MkdirAll(dir, 0o755)
		}()
		<-started
		w.updateWatches()
		require.NoError(t, <-made)
		for limit := time.After(time.Minute); w.dirs[dir] == nil; {
			select {
			case e := <-w.events.Events:
				if _, known := w.names[e.Name]; known {
					w.updateWatches()
				}
			case <-limit:
				t.Fatalf("%s is not watched", dir)
			}
		}
		w.close()
	}
}

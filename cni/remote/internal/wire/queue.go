package wire

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/ordered"
)

// ErrDamaged matches the error for a stored file with invalid content.
var ErrDamaged = errors.New("is damaged")

const (
	entrySuffix  = ".json"
	stagedSuffix = ".tmp"
	lockPause    = 8 * time.Millisecond // the time of two syncs
)

// Queue holds the DELs that succeeded without the agent, one per file. Plugins add files under a lock.
// The agent reads and removes them without the lock, so a frozen agent cannot block a DEL.
type Queue struct{ Socket string }

// Entry is a queued DEL.
type Entry struct {
	Request
	File   string
	Queued time.Time
}

// stored is the content of a file.
type stored struct {
	Target string    `json:"target"`
	Config string    `json:"config"`            // a string, to preserve the exact text
	NetNS  string    `json:"netnsID,omitempty"` // see identity
	Queued time.Time `json:"queued"`
}

// Dir returns the directory of the files.
func (q Queue) Dir() string { return q.Socket + ".queue" }

// Put returns when the DEL is on disk. A repeated DEL does not add an entry, and does not replace an
// entry that has a prevResult.
func (q Queue) Put(ctx context.Context, r Request, limit int) error {
	lock, err := q.lock(ctx)
	if err != nil {
		return err
	}
	defer flock.Unlock(lock)

	length, err := sweep(lock)
	if err != nil {
		return err
	}

	file := q.file(r)
	queued := time.Now().UTC()
	switch old, err := ReadEntry(file); {
	case err == nil && (hasResult(old.Config) || !hasResult(r.Config)):
		return disk.SyncDir(q.Dir()) // its writer may have been killed before the sync
	case err == nil:
		queued = old.Queued
	case length >= limit:
		return cni.Errorf(cni.CodeTryAgain,
			"the queue %s is full with %d DELs; start the agent, or raise agent.queueLimit", q.Dir(), length)
	}

	entry := stored{Target: r.Target(), Config: string(r.Config), NetNS: identity(r.NetNS), Queued: queued}
	content, err := ordered.Marshal(entry)
	if err != nil {
		return err
	}
	return disk.Replace(file, "*"+stagedSuffix, append(content, '\n'), 0o600)
}

func (q Queue) lock(ctx context.Context) (*os.File, error) {
	if err := MakeDir(q.Socket); err != nil {
		return nil, err
	}
	if err := disk.MakeDir(q.Dir(), 0o700); err != nil {
		return nil, err
	}
	return flock.Lock(ctx, lockPause, q.open)
}

func (q Queue) open() (*os.File, error) { return os.Open(q.Dir()) }

// Sweep removes the incomplete files of killed plugins, unless a plugin is writing and does so itself.
func (q Queue) Sweep() {
	if lock, err := flock.TryLock(q.open); err == nil {
		_, _ = sweep(lock) // Files reports an unreadable directory
		flock.Unlock(lock)
	}
}

// sweep removes incomplete files from the locked directory and counts the entries.
func sweep(dir *os.File) (entries int, err error) {
	names, err := dir.Readdirnames(0)
	for _, name := range names {
		switch filepath.Ext(name) {
		case stagedSuffix:
			_ = os.Remove(filepath.Join(dir.Name(), name)) // the file does no harm
		case entrySuffix:
			entries++
		}
	}
	return entries, err
}

// file returns the same path for the repetitions of a DEL, and different paths for two plugins of a list.
func (q Queue) file(r Request) string {
	config, _ := ordered.Parse(r.Config)
	plugin := digest(r.Service, string(config.Without("prevResult").Encode()))
	return filepath.Join(q.Dir(), r.Key().String()+"."+plugin+entrySuffix)
}

func hasResult(config []byte) bool {
	o, _ := ordered.Parse(config)
	return o.Get("prevResult") != nil
}

// Files returns the paths of the entries by attachment.
func (q Queue) Files() (map[Key][]string, error) { return FilesByKey(q.Dir(), entrySuffix) }

// ReadEntry reads a file of a queue. NetNS is empty unless the path certainly leads to the same namespace
// as at the time of the DEL: the runtime may have given it to another container since.
func ReadEntry(file string) (Entry, error) {
	content, err := os.ReadFile(file)
	if err != nil {
		return Entry{}, err
	}

	var s stored
	if err := json.Unmarshal(content, &s); err != nil {
		return Entry{}, fmt.Errorf("%s %w: %w", file, ErrDamaged, err)
	}
	r, err := ParseRequest(s.Target, []byte(s.Config))
	if err != nil || r.Command != cni.CommandDel {
		return Entry{}, fmt.Errorf("%s %w: %q is not a DEL", file, ErrDamaged, s.Target)
	}

	if s.NetNS == "" || s.NetNS != identity(r.NetNS) {
		r.NetNS = ""
	}
	return Entry{r, file, s.Queued}, nil
}

// Package foreign tells an attachment's interface from somebody else's, by what its ADD has found in the namespace.
//
// Most plugins remove CNI_IFNAME by its name. The DEL that must follow a failed ADD would thus remove the very
// interface that made it fail. That DEL comes without a result, perhaps more than once and from another process, so
// only a note on disk can tell it that the interface is somebody else's. A mark on the interface itself would
// change what isn't ours. A delegate also notes the interface that it makes, because the runtime cannot vouch for a
// name that it doesn't know.
//
// The package only reads the kernel, and links only the standard library, so that package cni can use it.
package foreign

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// Link identifies an interface among those that have had its name.
type Link struct {
	NetNS string `json:"netns"` // a path
	Inode uint64 `json:"inode"` // of the namespace
	Name  string `json:"name"`
	Index int    `json:"index"` // 0: the name is free, so this stands for the next interface that gets it
}

// isAt reports whether the interface is in the namespace at path, under the same name.
func (l Link) isAt(path string) bool {
	now, found := Find(path, l.Name)
	sameLink := now.Index == l.Index || l.Index == 0
	return found && now.Inode == l.Inode && sameLink
}

// Notes is a directory that names at most one interface for each attachment, such as the one that its last ADD has
// found in its way. An attachment is any text that identifies one. The empty Notes has none.
//
// A note stays as long as its interface, because DEL may be repeated. Notes are not synced, since no namespace
// survives a power failure.
type Notes string

// A plugin that delegates leaves these notes for a DEL that comes without a result.
const (
	Occupied Notes = "/run/cnikit/foreign" // This interface has made the ADD fail.
	Claimed  Notes = "/run/cnikit/claimed" // The ADD has created this interface, or is about to.
)

// RemoveEmpty removes the directories of [Occupied] and [Claimed], unless a plugin has notes there.
func RemoveEmpty() {
	for _, dir := range []Notes{Occupied, Claimed} {
		_ = os.Remove(string(dir))
	}
}

func (n Notes) path(attachment string) string {
	sum := sha256.Sum256([]byte(attachment))
	return filepath.Join(string(n), hex.EncodeToString(sum[:]))
}

// Add is [Notes.Put] for a note that no DEL removes. It sweeps first, so that such notes cannot pile up without GC.
func (n Notes) Add(attachment string, l Link) error {
	n.Sweep()
	return n.Put(attachment, l)
}

// Put writes the attachment's note.
func (n Notes) Put(attachment string, l Link) error {
	data, err := json.Marshal(l)
	if err == nil {
		err = os.MkdirAll(string(n), 0o700)
	}
	if err == nil {
		err = os.WriteFile(n.path(attachment), data, 0o600)
	}
	if err != nil {
		return fmt.Errorf("write a note about interface %s: %w", l.Name, err)
	}
	return nil
}

// Writable reports whether this process can write notes. Otherwise, the absence of one says nothing.
func (n Notes) Writable() bool {
	const probe = "" // no attachment
	defer n.Remove(probe)
	return n.Put(probe, Link{}) == nil
}

// Has reports whether the namespace at path still has the interface of the attachment's note.
func (n Notes) Has(attachment, path string) bool {
	if n == "" {
		return false
	}

	l, err := read(n.path(attachment))
	return err == nil && l.isAt(path)
}

// Remove forgets the attachment's note, if it has one.
func (n Notes) Remove(attachment string) {
	_ = os.Remove(n.path(attachment)) // a note that stays protects only the interface that it names
}

// Sweep removes the notes whose interface is gone, and those that a killed process has left empty.
func (n Notes) Sweep() {
	files, _ := os.ReadDir(string(n)) // the next sweep tries again
	for _, f := range files {
		if path := filepath.Join(string(n), f.Name()); isStale(path) {
			_ = os.Remove(path)
		}
	}
}

func isStale(path string) bool {
	if l, err := read(path); err == nil {
		return !l.isAt(l.NetNS)
	}

	info, err := os.Stat(path)
	return err == nil && time.Since(info.ModTime()) >= time.Hour // a younger one may be being written
}

func read(path string) (l Link, err error) {
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, &l)
	}
	return l, err
}

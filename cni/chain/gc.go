package chain

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
)

// GC removes all resources that do not belong to an attachment in valid. valid must list every attachment of the
// network that is in use, on this host and by any runtime: an empty or nil list means that no attachment is in use.
//
// First, GC deletes the cached attachments that are not valid, each with the configuration of its ADD and
// on a best-effort basis. Then, from version 1.1.0 on, every plugin gets GC. GC continues after errors and
// returns all of them.
//
// If disableGC is set, GC does nothing and returns nil. A configuration that two runtimes use needs disableGC,
// for instance a configuration of CRI-O that Multus also passes to plugins: neither runtime lists the attachments
// of the other.
//
// The deletions pass the cached path of the namespace by the same rules as [Runner.Del].
//
// GC waits for running operations and delays new ones. An attachment whose ADD finishes meanwhile counts as valid.
// If an ADD can finish after you build valid but before you call GC, use [Runner.GCFunc].
func (r Runner) GC(ctx context.Context, l *List, valid []cni.Attachment) error {
	if _, err := encodeValid(valid); err != nil {
		return fmt.Errorf("collect garbage: %w", err)
	}
	return r.GCFunc(ctx, l, func(context.Context) ([]cni.Attachment, error) { return valid, nil })
}

// GCFunc is [Runner.GC] with a function that lists the valid attachments. It calls the function while other
// operations are excluded, so that the list cannot become outdated, and removes nothing if the function fails.
// The function may call [Runner.Cached].
func (r Runner) GCFunc(ctx context.Context, l *List, valid func(context.Context) ([]cni.Attachment, error)) error {
	if err := checkList(l); err != nil {
		return fmt.Errorf("collect garbage: %w", err)
	}
	if valid == nil {
		return errors.New("collect garbage: valid is nil; pass a function that lists the attachments in use")
	}
	if l.DisableGC {
		return nil
	}

	x := r.run(l, l.call())
	before, _ := x.cache().list() // after an error, more attachments count as new
	return x.runLocked(ctx, cni.CommandGC, func(ctx context.Context) error {
		listed, err := valid(ctx)
		if err != nil {
			return fmt.Errorf("collect garbage: list the valid attachments: %w", err)
		}
		return x.gc(ctx, listed, before)
	})
}

// gc deletes stale attachments, then sends GC to the plugins. before is the cache from before we waited for the locks.
func (x run) gc(ctx context.Context, valid []cni.Attachment, before []entry) error {
	entries, listErr := x.cache().list()
	if listErr != nil {
		listErr = fmt.Errorf("collect garbage: %w", listErr)
	} else {
		x.sweepProgress(entries)
	}

	valid = x.withNew(valid, before, entries)
	encoded, err := encodeValid(valid)
	if err != nil {
		return fmt.Errorf("collect garbage: %w", err)
	}

	return errors.Join(listErr, x.deleteStale(ctx, entries, valid), x.sendGC(ctx, encoded), x.sweep())
}

// withNew extends valid with the attachments whose ADD finished between two listings of the cache. The nonce also
// reveals an attachment that was deleted and added again.
func (x run) withNew(valid []cni.Attachment, before, after []entry) []cni.Attachment {
	type add struct {
		key   key
		nonce string
	}
	old := make(map[add]bool, len(before))
	for _, e := range before {
		if e.added() {
			old[add{e.key, e.record.Nonce}] = true
		}
	}

	listed := x.keysOf(valid)
	valid = slices.Clone(valid)
	for _, e := range after {
		if e.key.network == x.list.Name && e.added() && !old[add{e.key, e.record.Nonce}] && !listed[e.key] {
			valid = append(valid, cni.Attachment{ContainerID: e.key.containerID, IfName: e.key.ifName})
		}
	}
	return valid
}

// keysOf returns the keys of some attachments of the network.
func (x run) keysOf(attachments []cni.Attachment) map[key]bool {
	keys := make(map[key]bool, len(attachments))
	for _, a := range attachments {
		keys[key{x.list.Name, a.ContainerID, a.IfName}] = true
	}
	return keys
}

// deleteStale deletes the cached attachments of the network that are not valid.
func (x run) deleteStale(ctx context.Context, entries []entry, valid []cni.Attachment) error {
	keep := x.keysOf(valid)
	entries = oldestFirst(entries)
	remaining := &cacheIndex{entries: entries, deleted: map[int]bool{}}

	var errs []error
	for i, e := range entries {
		if e.key.network == "" {
			x.Log.Warn("cache file is damaged and its name does not identify an attachment", "file", e.file, "error", e.err)
		}
		if e.key.network != x.list.Name || keep[e.key] {
			continue
		}

		if err := x.deleteCached(ctx, e, remaining); err != nil {
			errs = append(errs, fmt.Errorf("collect garbage: delete stale %s: %w", e.key, err))
			continue
		}
		remaining.deleted[i] = true // so that the last container of a shared namespace gets its path
	}
	return errors.Join(errs...)
}

// oldestFirst returns the entries in the order of their ADDs. To delete an element from an nftables set with ranges, as
// the plugins have for masquerading and host ports, the kernel decodes all older elements.
func oldestFirst(entries []entry) []entry {
	written := make(map[string]time.Time, len(entries))
	for _, e := range entries {
		if info, err := os.Stat(e.file); err == nil {
			written[e.file] = info.ModTime()
		}
	}

	byAge := func(a, b entry) int { return written[a.file].Compare(written[b.file]) }
	return slices.SortedStableFunc(slices.Values(entries), byAge)
}

// deleteCached runs DEL for a cached attachment with the parameters of its ADD.
func (x run) deleteCached(ctx context.Context, e entry, cached *cacheIndex) error {
	x.call = call{key: e.key}.fillFromCache(e.record)
	d := x.deletion(e.record, "")
	d.others = func(at pathTarget) (iter.Seq[entry], error) { return cached.near(e.key, at), nil }
	x.call.netns = pathForDel(d)
	x.BestEffortDel = true

	if e.err != nil {
		x.Log.Warn("deleting without the cached result", "attachment", x.call, "error", e.err)
	}
	return x.del(ctx, e.record)
}

// A cacheIndex finds the possible rivals of a deletion, so that GC does not compare each pair of records.
type cacheIndex struct {
	entries []entry
	deleted map[int]bool

	// These hold positions in entries. They are nil until a deletion asks, which the usual ones don't.
	byContainer, byPath map[string][]int
	byInode             map[uint64][]int // of the namespace
}

// near yields the remaining entries that have the container of k, or the path or namespace of at. It may yield others
// too, and an entry twice.
func (c *cacheIndex) near(k key, at pathTarget) iter.Seq[entry] {
	if c.byContainer == nil {
		c.build()
	}

	lists := [][]int{c.byContainer[k.containerID], c.byPath[at.path]}
	switch {
	case at.identity != nil:
		lists = append(lists, c.byInode[at.identity.Inode])
	case at.namespace != nil: // without its identity, it may be any record's
		lists = slices.AppendSeq(lists, maps.Values(c.byContainer))
	}

	return func(yield func(entry) bool) {
		for _, list := range lists {
			for _, i := range list {
				if !c.deleted[i] && !yield(c.entries[i]) {
					return
				}
			}
		}
	}
}

func (c *cacheIndex) build() {
	c.byContainer = map[string][]int{}
	c.byPath = map[string][]int{}
	c.byInode = map[uint64][]int{}

	for i, e := range c.entries {
		c.byContainer[e.key.containerID] = append(c.byContainer[e.key.containerID], i)
		if r := e.record; r != nil {
			inode := r.namespaceInode()
			c.byPath[r.NetNS] = append(c.byPath[r.NetNS], i)
			c.byInode[inode] = append(c.byInode[inode], i)
		}
	}
}

// namespaceInode returns the inode number of the only namespace that [pathTarget.mayHold] can take for the record's.
func (r *record) namespaceInode() uint64 {
	if r.Identity != nil {
		return r.Identity.Inode
	}
	return inodeAt(r.namespacePath())
}

// sendGC sends GC to every plugin.
func (x run) sendGC(ctx context.Context, valid json.RawMessage) error {
	x = x.forCleanup(ctx)
	if !atLeast(x.list.Version(), versionWithGC) {
		return nil
	}

	var errs []error
	for i := range x.list.Plugins {
		_, err := x.runPlugin(ctx, i, parameters{command: cni.CommandGC, valid: valid})
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// sweep removes the lock files and temporary files of killed processes, and the notes about interfaces that are gone.
func (x run) sweep() error {
	x.sweepLocks()
	x.notes().Sweep()

	var errs []error
	for _, dir := range []string{x.cache().dir, x.dir(versionsDir), x.dir(progressDir)} {
		errs = append(errs, sweepDir(dir, temporaryPattern))
	}
	for _, dir := range x.LibcniDirs { // each may have been the first at some time
		errs = append(errs, sweepDir(dir, sharedTemporaryPattern))
		errs = append(errs, sweepDir(string(libcniCacheIn(dir)), sharedTemporaryPattern))
	}
	return errors.Join(errs...)
}

// sweepDir removes the temporary files and directories that match a pattern. They stay for an hour, longer than any
// writer needs: Status, for example, writes without a lock.
func sweepDir(dir, pattern string) error {
	var errs []error
	files, _ := fs.Glob(os.DirFS(dir), pattern) // the pattern is valid
	for _, name := range files {
		path := filepath.Join(dir, name)
		if info, err := os.Lstat(path); err == nil && time.Since(info.ModTime()) >= time.Hour {
			errs = append(errs, os.RemoveAll(path))
		}
	}
	return errors.Join(errs...)
}

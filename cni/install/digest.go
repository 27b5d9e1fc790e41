package install

import (
	"context"
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/hex"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"math"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/disk"
)

// granularity returns the time within which two changes of a file may leave the same ctime. File times advance with the
// kernel's tick, and on some file systems in whole seconds.
func granularity(ctime time.Time) time.Duration {
	if ctime.Nanosecond() == 0 {
		return 2 * time.Second
	}
	return 100 * time.Millisecond
}

// A digester hashes each file once, however many names it has. It is safe for concurrent use.
//
// It works in passes: an observation and the changes that follow from it. A digest outlives its pass only while the
// file's ctime proves that nothing has changed. Within a pass, size and mtime must do, because our own links and
// renames change the ctime. A write during the pass that keeps both goes unnoticed until the next one.
type digester struct {
	now func() time.Time // time.Now, except in tests

	mu       sync.Mutex
	current  map[disk.Identity]cachedDigest // the files of this pass, by their identity without ctime
	previous map[disk.Identity]cachedDigest // the same for the pass before

	// interrupted has the unfinished hashes by path. Without them, a node that is too slow to hash a file within
	// one deadline would start over forever.
	interrupted map[string]partialDigest
}

// cachedDigest is the cached part of a program.
type cachedDigest struct {
	digest, version string
	proof           disk.Identity // the file's full identity; zero if its times were too recent to rely on
}

// partialDigest is the hash of the beginning of a file.
type partialDigest struct {
	hash   hash.Hash
	length int64
	proof  disk.Identity // as in cachedDigest
}

func newDigester() *digester {
	return &digester{now: time.Now, current: map[disk.Identity]cachedDigest{}, interrupted: map[string]partialDigest{}}
}

// beginPass makes the digester check each file's ctime again. It forgets the files that the last pass did not read.
func (d *digester) beginPass() {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.previous = d.current
	d.current = map[disk.Identity]cachedDigest{}
}

// read returns the regular file at path as a program. info comes from an earlier stat.
func (d *digester) read(ctx context.Context, path string, info fs.FileInfo) (program, error) {
	id, _ := disk.Identify(info) // zero on other systems, and then never cached
	content, cached := d.lookup(id)
	if !cached {
		var err error
		if content, err = d.hash(ctx, path, id); err != nil {
			return program{}, err
		}
	}
	return program{mode: modeOf(info), size: info.Size(), digest: content.digest, version: content.version}, nil
}

func (d *digester) lookup(id disk.Identity) (cachedDigest, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	key := id.WithoutCtime()
	if content, ok := d.previous[key]; ok && content.proof == id {
		d.current[key] = content
	}
	content, ok := d.current[key]
	return content, ok
}

// hash reads a file, and caches its digest unless it has changed meanwhile.
func (d *digester) hash(ctx context.Context, path string, before disk.Identity) (cachedDigest, error) {
	proof := d.proofOf(before)
	content, info, err := d.digest(ctx, path)
	if err != nil {
		return cachedDigest{}, err
	}

	content.proof = proof
	if after, _ := disk.Identify(info); after == before {
		d.remember(info, content)
	}
	return content, nil
}

// proofOf returns the identity if any further change of the file would alter it, and otherwise zero.
func (d *digester) proofOf(id disk.Identity) disk.Identity {
	if d.now().Sub(id.Changed()) > granularity(id.Changed()) {
		return id
	}
	return disk.Identity{}
}

func (d *digester) remember(info fs.FileInfo, content cachedDigest) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if id, ok := disk.Identify(info); ok {
		d.current[id.WithoutCtime()] = content
	}
}

// digest hashes a file, and also returns its FileInfo from after the read.
func (d *digester) digest(ctx context.Context, path string) (cachedDigest, fs.FileInfo, error) {
	f, err := os.Open(path)
	if err != nil {
		return cachedDigest{}, nil, err
	}
	defer func() { _ = f.Close() }() // read only

	info, err := f.Stat()
	if err != nil {
		return cachedDigest{}, nil, err
	}

	partial := d.resume(path, info)
	rest := io.NewSectionReader(f, partial.length, math.MaxInt64-partial.length)
	length, err := io.Copy(partial.hash, contextReader{ctx, rest})
	if err != nil {
		partial.length += length
		d.suspend(path, partial)
		return cachedDigest{}, nil, fmt.Errorf("read %s: %w", path, err)
	}

	info, err = f.Stat()
	return cachedDigest{digest: hex.EncodeToString(partial.hash.Sum(nil)), version: versionOf(f)}, info, err
}

// resume takes the unfinished hash of a file if the file is provably the same, and otherwise starts a new one.
func (d *digester) resume(path string, info fs.FileInfo) partialDigest {
	d.mu.Lock()
	defer d.mu.Unlock()

	partial := d.interrupted[path]
	delete(d.interrupted, path)

	id, ok := disk.Identify(info)
	if ok && partial.proof == id {
		return partial
	}
	return partialDigest{hash: sha256.New(), proof: d.proofOf(id)}
}

func (d *digester) suspend(path string, partial partialDigest) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.interrupted[path] = partial
}

// versionOf returns the version and revision that a Go program was built from, "" for other files.
func versionOf(r io.ReaderAt) string {
	info, err := buildinfo.Read(r)
	if err != nil {
		return ""
	}
	return describe(info)
}

// describe returns, for instance, "v1.2.3", "devel 0123456789ab+dirty", or a pseudo-version, which contains
// the revision.
func describe(info *debug.BuildInfo) string {
	version := strings.Trim(info.Main.Version, "()")
	set := map[string]string{}
	for _, s := range info.Settings {
		set[s.Key] = s.Value
	}

	revision := fmt.Sprintf("%.12s", set["vcs.revision"])
	if revision == "" || strings.Contains(version, revision) {
		return version
	}

	if set["vcs.modified"] == "true" {
		revision += "+dirty"
	}
	return strings.TrimSpace(strings.TrimSuffix(version, "+dirty") + " " + revision)
}

// A contextReader fails after its context has ended.
type contextReader struct {
	ctx context.Context // of the one call that reads
	r   io.Reader
}

func (r contextReader) Read(b []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.r.Read(b)
}

package install

import (
	"context"
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/hex"
	"fmt"
	"io"
	"io/fs"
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
}

// cachedDigest is the cached part of a program.
type cachedDigest struct {
	digest, version string
	proof           disk.Identity // the file's full identity; zero if its times were too recent to rely on
}

func newDigester() *digester {
	return &digester{now: time.Now, current: map[disk.Identity]cachedDigest{}}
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
	settled := d.now().Sub(before.Changed()) > granularity(before.Changed())
	content, info, err := digest(ctx, path)
	if err != nil {
		return cachedDigest{}, err
	}

	if settled {
		content.proof = before
	}
	if after, _ := disk.Identify(info); after == before {
		d.remember(info, content)
	}
	return content, nil
}

func (d *digester) remember(info fs.FileInfo, content cachedDigest) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if id, ok := disk.Identify(info); ok {
		d.current[id.WithoutCtime()] = content
	}
}

// digest hashes a file, and also returns its FileInfo from after the read.
func digest(ctx context.Context, path string) (cachedDigest, fs.FileInfo, error) {
	f, err := os.Open(path)
	if err != nil {
		return cachedDigest{}, nil, err
	}
	defer func() { _ = f.Close() }() // read only

	h := sha256.New()
	if _, err := io.Copy(h, contextReader{ctx, f}); err != nil {
		return cachedDigest{}, nil, fmt.Errorf("read %s: %w", path, err)
	}

	info, err := f.Stat()
	return cachedDigest{digest: hex.EncodeToString(h.Sum(nil)), version: versionOf(f)}, info, err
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

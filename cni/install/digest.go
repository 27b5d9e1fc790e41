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

// mtimeGranularity is the time within which two changes of a file may leave the same times: file times advance with the
// kernel's tick, on some file systems in steps of a second.
const mtimeGranularity = 2 * time.Second

// A digester returns digests of files, and caches them while inode, size and times stay the same.
// It is safe for concurrent use.
type digester struct {
	now func() time.Time // time.Now but in tests

	mu    sync.Mutex
	known map[string]digested // by path
}

// digested is the cached part of a program.
type digested struct {
	ident           disk.Identity
	digest, version string
}

func newDigester() *digester { return &digester{now: time.Now, known: map[string]digested{}} }

// read returns the regular file at path as a program. info comes from an earlier stat.
func (d *digester) read(ctx context.Context, path string, info fs.FileInfo) (program, error) {
	p := program{mode: modeOf(info), size: info.Size()}
	id, ok := disk.Identify(info)
	if ok {
		d.mu.Lock()
		known := d.known[path]
		d.mu.Unlock()
		if known.ident == id {
			p.digest, p.version = known.digest, known.version
			return p, nil
		}
	}
	settled := ok && d.now().Sub(id.Changed()) > mtimeGranularity
	content, after, err := digest(ctx, path)
	if err != nil {
		return program{}, err
	}
	if now, _ := disk.Identify(after); settled && now == id {
		content.ident = id
		d.mu.Lock()
		d.known[path] = content
		d.mu.Unlock()
	}
	p.digest, p.version = content.digest, content.version
	return p, nil
}

// digest reads a file, and returns its information from after the reading.
func digest(ctx context.Context, path string) (digested, fs.FileInfo, error) {
	f, err := os.Open(path)
	if err != nil {
		return digested{}, nil, err
	}
	defer func() { _ = f.Close() }() // read only
	h := sha256.New()
	if _, err := io.Copy(h, contextReader{ctx, f}); err != nil {
		return digested{}, nil, fmt.Errorf("read %s: %w", path, err)
	}
	info, err := f.Stat()
	return digested{digest: hex.EncodeToString(h.Sum(nil)), version: versionOf(f)}, info, err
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

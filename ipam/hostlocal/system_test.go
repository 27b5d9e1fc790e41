package hostlocal

import (
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

// errCut is the error of every call after the end of the process.
var errCut = errors.New("the process is dead")

// faultySystem is the host with counters: it counts calls, and dies before one of them. It
// does not sync; the tests simulate power losses.
type faultySystem struct {
	host
	mu       sync.Mutex
	calls    map[string]int
	order    []string
	leases   int  // address files that were read
	changes  int  // calls that change something
	cut      int  // the change before which the process dies, counted from 1; 0: none
	half     bool // that change, if it is a write, is incomplete
	dead     bool
	fail     int           // the call that fails without an effect, counted from 1; 0: none
	errno    syscall.Errno // with this error
	seen     int           // calls
	kept     time.Duration // resolution of a directory's time; 0: as on the host
	noTouch  bool
	linkless bool
	onSync   func()
	unsynced []fs.FileInfo // files whose content a power loss takes
}

func newProbe() *faultySystem { return &faultySystem{calls: map[string]int{}} }

func (p *faultySystem) see(name string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.calls[name]++
	p.order = append(p.order, name)
	if p.dead {
		return errCut
	}
	p.seen++
	if p.seen == p.fail {
		return p.errno
	}
	return nil
}

// change is see for calls that change the directory.
func (p *faultySystem) change(name string) error {
	if err := p.see(name); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.changes++
	if p.changes == p.cut {
		p.dead = true
		return errCut
	}
	return nil
}

func (p *faultySystem) reset() { p.calls, p.order, p.leases, p.changes = map[string]int{}, nil, 0, 0 }

func (p *faultySystem) total() (n int) {
	for c := range maps.Values(p.calls) {
		n += c
	}
	return n
}

func (p *faultySystem) Stat(path string) (fs.FileInfo, error) {
	if err := p.see("stat"); err != nil {
		return nil, err
	}
	return p.host.Stat(path)
}

func (p *faultySystem) Lstat(path string) (fs.FileInfo, error) {
	if err := p.see("lstat"); err != nil {
		return nil, err
	}
	return p.host.Lstat(path)
}

func (p *faultySystem) ReadFile(path string) ([]byte, error) {
	if err := p.see("read"); err != nil {
		return nil, err
	}
	if _, ok := addrOf(filepath.Base(path)); ok {
		p.leases++
	}
	return p.host.ReadFile(path)
}

func (p *faultySystem) Names(dir string) ([]string, error) {
	if err := p.see("list"); err != nil {
		return nil, err
	}
	return p.host.Names(dir)
}

func (p *faultySystem) MakeDir(dir string, mode fs.FileMode) error {
	if info, err := p.host.Stat(dir); err == nil && info.IsDir() {
		return p.see("mkdir")
	}
	if err := p.change("mkdir"); err != nil {
		return err
	}
	return p.host.MakeDir(dir, mode)
}

func (p *faultySystem) Link(from, to string) error {
	if err := p.change("link"); err != nil {
		return err
	}
	if p.linkless {
		return errors.ErrUnsupported
	}
	return p.host.Link(from, to)
}

func (p *faultySystem) Rename(from, to string) error {
	if err := p.change("rename"); err != nil {
		return err
	}
	if p.linkless && !strings.Contains(to, ".cnikit") {
		return errors.ErrUnsupported
	}
	return p.host.Rename(from, to)
}

func (p *faultySystem) Remove(path string) error {
	if err := p.change("remove"); err != nil {
		return err
	}
	return p.host.Remove(path)
}

func (p *faultySystem) Touch(dir string, at time.Time) error {
	if err := p.change("touch"); err != nil {
		return err
	}
	if p.noTouch {
		return fs.ErrPermission
	}
	if p.kept > 0 {
		at = at.Truncate(p.kept)
	}
	return p.host.Touch(dir, at)
}

func (p *faultySystem) SyncDir(string) error { return p.sync("syncdir") }

func (p *faultySystem) sync(name string) error {
	if p.onSync != nil {
		p.onSync()
	}
	return p.change(name)
}

// losePower empties the files of a directory that were written and not synced.
func (p *faultySystem) losePower(dir string) {
	names, _ := p.host.Names(dir)
	for _, name := range names {
		path := filepath.Join(dir, name)
		if info, err := os.Stat(path); err == nil && slices.ContainsFunc(p.unsynced, sameFile(info)) {
			_ = os.Truncate(path, 0)
		}
	}
}

func sameFile(a fs.FileInfo) func(fs.FileInfo) bool {
	return func(b fs.FileInfo) bool { return os.SameFile(a, b) }
}

func (p *faultySystem) Open(path string, flag int, mode fs.FileMode) (handle, error) {
	see := p.see
	if flag&os.O_CREATE != 0 {
		see = p.change
	}
	if err := see("open"); err != nil {
		return nil, err
	}
	h, err := p.host.Open(path, flag, mode)
	if err != nil {
		return nil, err
	}
	return &faultyHandle{h, p}, nil
}

// faultyHandle is a handle with counters.
type faultyHandle struct {
	handle
	p *faultySystem
}

func (h *faultyHandle) ReadAt(b []byte, off int64) (int, error) {
	if err := h.p.see("pread"); err != nil {
		return 0, err
	}
	return h.handle.ReadAt(b, off)
}

func (h *faultyHandle) WriteAt(b []byte, off int64) (int, error) {
	if err := h.p.change("pwrite"); err != nil {
		if h.p.half && h.p.changes == h.p.cut {
			_, _ = h.handle.WriteAt(b[:len(b)/2], off)
		}
		return 0, err
	}
	h.note(false)
	return h.handle.WriteAt(b, off)
}

func (h *faultyHandle) Sync() error {
	err := h.p.sync("fsync")
	if err == nil {
		h.note(true)
	}
	return err
}

func (h *faultyHandle) note(synced bool) {
	info, _ := h.handle.(*os.File).Stat()
	h.p.mu.Lock()
	defer h.p.mu.Unlock()
	h.p.unsynced = slices.DeleteFunc(h.p.unsynced, sameFile(info))
	if !synced {
		h.p.unsynced = append(h.p.unsynced, info)
	}
}

func (h *faultyHandle) Close() error {
	_ = h.p.see("close")
	return h.handle.Close()
}

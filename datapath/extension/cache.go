package extension

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// The names below Options.Root. docs/reference/stored-formats.md describes the format.
const (
	lockDir        = "lock"
	attachmentsDir = "attachments"
	operationsDir  = "operations"
	cacheDir       = "cache"
	mapsDir        = "maps"

	// In the directory of an entry.
	recordFile = "record"
	uniformDir = "uniform"
	currentDir = "current"
	pinsDir    = "pins"
)

// entry is a result with its kernel objects, in a directory of the cache: the programs for slots, or the
// maps of an object.
type entry struct {
	Result   *prepareResult        `json:"Offer"` // the key is a part of the stored format
	Number   int                   // higher for later entries
	HostMaps map[string]ebpf.MapID // the maps of the host that the programs use
	Set      int                   `json:",omitempty"` // a linked object's map set: the Number of its first entry

	id, dir  string
	pins     *heldPins
	handover *mapHandover            // for the map set, if this process created it
	users    int                     // guarded by the cache
	attached bool                    // a generation with it has been active; guarded by the cache
	answered atomic.Pointer[session] // the last session that sent the result
	mapsSent atomic.Pointer[session] // the last session that got the maps of the object
}

// result returns e.Result, or nil for a nil entry.
func (e *entry) result() *prepareResult {
	if e == nil {
		return nil
	}
	return e.Result
}

func (e *entry) programPin(entrypoint, hook string) string {
	return filepath.Join(e.dir, "program-"+digest(entrypoint, hook))
}

// lacks reports whether the entry has no program for the slot, which happens if the Loader omitted its entrypoint.
func (e *entry) lacks(s datapath.SlotInfo) bool {
	_, err := os.Lstat(e.programPin(s.Hook.Entrypoint, s.Hook.Name))
	return errors.Is(err, fs.ErrNotExist)
}

func (e *entry) mapPin(digest string) string { return filepath.Join(e.dir, "map-"+digest) }

// cache keeps three kinds of entries:
//
//   - those that attachments and loads use,
//   - for each extension and request shape (see prepareResult), the last uniform entry that was attached, and
//   - for each linked extension, the entry with its current maps.
//
// Methods that return an entry count the caller as a user until it calls release.
type cache struct {
	dir string

	mu        sync.Mutex
	entries   map[string]*entry    // by id; an entry without a Result is being written, or has failed
	uniform   map[[2]string]*entry // by owner and shape
	current   map[string]*entry    // by owner
	handovers []*mapHandover
	last      int // the highest entry Number

	creating sync.Mutex // two loads must not create the same map
}

func newCache(dir string) *cache {
	return &cache{dir: dir, entries: map[string]*entry{}, uniform: map[[2]string]*entry{}, current: map[string]*entry{}}
}

// read loads the entries that an earlier process left. An entry without a record is incomplete. An unreadable one is
// kept, but never used.
func (c *cache) read(l Limits) error {
	files, err := os.ReadDir(c.dir)
	for _, file := range files {
		e := &entry{id: file.Name(), dir: filepath.Join(c.dir, file.Name())}
		if failed := e.read(l); failed != nil && !errors.Is(failed, fs.ErrNotExist) {
			e.Result = nil
			e.users = 1 // protects it from collect
			err = errors.Join(err, fmt.Errorf("read %s: %w", e.dir, failed))
		}

		if e.marked(uniformDir) {
			c.uniform[[2]string{e.Result.Owner, e.Result.Shape}] = e
		}
		if e.marked(uniformDir) || e.marked(currentDir) {
			c.markAttached(e, false) // not preferred: the newest entry of a map set wins
		}

		c.entries[e.id] = e
		c.last = max(c.last, e.Number)
	}
	return err
}

func (e *entry) read(l Limits) (err error) {
	if err := readRecord(filepath.Join(e.dir, recordFile), e); err != nil || e.Result == nil {
		return err
	}

	e.Result.setResponse(&wire.PrepareResponse{}, l)
	if e.pins, err = holdPins(e.dir, maxCachedFiles, uniformDir, currentDir); err != nil {
		return err
	}
	return wire.Codec{}.Unmarshal(e.Result.Answer, e.Result.response)
}

func (e *entry) marked(mark string) bool {
	_, err := os.Stat(filepath.Join(e.dir, mark))
	return err == nil && e.Result != nil
}

// The values for the set argument of entry.mark.
const (
	createMarker = true
	removeMarker = false
)

// mark creates or removes a marker directory, and does nothing for a nil entry. It ignores errors, because a missing
// marker only means that an unused entry is lost on restart.
func (e *entry) mark(mark string, set bool) {
	if e != nil && set {
		_ = os.Mkdir(filepath.Join(e.dir, mark), 0o700)
	} else if e != nil {
		_ = os.Remove(filepath.Join(e.dir, mark))
	}
}

// add creates an entry. The function fill pins its objects, and sets the other stored fields.
func (c *cache) add(r *prepareResult, fill func(*entry) error) (_ *entry, err error) {
	e := &entry{id: newUUID(), users: 1}
	e.dir = filepath.Join(c.dir, e.id)

	c.mu.Lock()
	c.last++
	c.entries[e.id] = e
	e.Number = c.last
	c.mu.Unlock()

	if err = os.Mkdir(e.dir, 0o700); err == nil {
		err = fill(e)
	}
	if err == nil {
		err = writeRecord(filepath.Join(e.dir, recordFile),
			&entry{Result: r, Number: e.Number, HostMaps: e.HostMaps, Set: e.Set})
	}
	if err == nil {
		e.pins, err = holdPins(e.dir, maxCachedFiles)
	}
	if err != nil {
		c.release(e)
		return nil, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	e.Result = r
	return e, nil
}

// restore recreates the missing pins of all entries, and reports whether any were missing.
func (c *cache) restore() (restored bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, e := range c.entries {
		if r := e.Result; r != nil {
			again, failed := e.pins.restore()
			restored = restored || again
			err = cmp.Or(err, failed)

			if e == c.uniform[[2]string{r.Owner, r.Shape}] {
				e.mark(uniformDir, createMarker)
			}
			if e == c.current[r.Owner] {
				e.mark(currentDir, createMarker)
			}
		}
	}
	return restored, err
}

// close releases the descriptors. The entries stay.
func (c *cache) close() {
	for _, e := range c.entries {
		e.pins.close()
	}
	for _, h := range c.handovers {
		_ = h.end() // the new set is in use anyway
	}
}

// find returns the latest entry that matches, or nil.
func (c *cache) find(matches func(*entry) bool) (found *entry) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, e := range c.entries {
		if e.Result != nil && (found == nil || e.Number > found.Number) && matches(e) {
			found = e
		}
	}

	if found != nil {
		found.users++
		_, _ = found.pins.restore() // whoever opens a missing pin reports the error
	}
	return found
}

// findFor returns an entry of a result whose programs fill these slots and work with these maps of the host, or nil.
func (c *cache) findFor(r *prepareResult, slots []datapath.SlotInfo, hostMaps map[string]ebpf.MapID) *entry {
	return c.find(func(e *entry) bool {
		for name, id := range e.HostMaps {
			if hostMaps[name] != id {
				return false
			}
		}
		return e.Result.Key == r.Key && !slices.ContainsFunc(slots, e.lacks)
	})
}

func (c *cache) findUniform(owner, shape string) *entry {
	return c.find(func(e *entry) bool { return e.Result.Shape == shape && e == c.uniform[[2]string{owner, shape}] })
}

// addUser counts an attachment as a user of an entry. The entry replaces the uniform entry of its shape if it is the
// running extension's answer (current), or if it was recovered from an earlier host process and is newer.
func (c *cache) addUser(e *entry, current, recovered bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	e.users++
	c.markAttached(e, current)

	key := [2]string{e.Result.Owner, e.Result.Shape}
	old := c.uniform[key]
	recoveredNewer := recovered && (old == nil || old.Number < e.Number)
	if old != e && (current || recoveredNewer) {
		old.mark(uniformDir, removeMarker)
		delete(c.uniform, key)
		if e.Result.uniform() {
			c.uniform[key] = e
			e.mark(uniformDir, createMarker)
		}
	}
}

// markAttached notes that an entry has been attached, and updates which entry holds the owner's current maps. The
// latest map set wins. Within a set, e wins if it is preferred or newer.
func (c *cache) markAttached(e *entry, preferred bool) {
	e.attached = true
	old := c.current[e.Result.Owner]
	if !e.Result.linked() || old == e {
		return
	}

	preferredInSet := old != nil && e.Set == old.Set && (preferred || e.Number > old.Number)
	if old == nil || e.Set > old.Set || preferredInSet {
		c.current[e.Result.Owner] = e
		e.mark(currentDir, createMarker)
		old.mark(currentDir, removeMarker)
	}
}

// keepAll protects all existing entries from collect, because attachments that cannot be read may use them.
func (c *cache) keepAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		e.users++
	}
}

// release removes one user from each entry. It ignores nil entries.
func (c *cache) release(entries ...*entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range entries {
		if e != nil {
			e.users--
		}
	}
}

// maxSpare limits the unused uniform entries per extension. It matters for hosts whose collections all differ.
const maxSpare = 16

// collect removes the entries that are not needed any more.
func (c *cache) collect(registered func(owner string) bool) (err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	spare := map[string]int{}
	for _, e := range slices.SortedFunc(maps.Values(c.entries), func(a, b *entry) int { return b.Number - a.Number }) {
		if e.users > 0 {
			continue
		}

		// A registered extension keeps its current maps, in this entry or in another that shares them.
		if r := e.Result; r != nil && c.current[r.Owner] == e {
			if other := c.findWithSameMaps(e); other != nil {
				c.markAttached(other, true) // preferred, so it takes over from e even if it is older
			} else if registered(r.Owner) {
				continue
			} else {
				delete(c.current, r.Owner)
			}
		}

		if r := e.Result; r != nil && c.uniform[[2]string{r.Owner, r.Shape}] == e {
			spare[r.Owner]++
			if spare[r.Owner] <= maxSpare && registered(r.Owner) {
				continue
			}
			delete(c.uniform, [2]string{r.Owner, r.Shape})
		}

		// Remove the record first, so that a partly removed entry reads as incomplete.
		e.Result = nil
		e.pins.close()
		failed := os.RemoveAll(filepath.Join(e.dir, recordFile))
		if failed == nil {
			failed = os.RemoveAll(e.dir)
		}
		if err = errors.Join(err, failed); failed == nil {
			delete(c.entries, e.id)
		}
	}
	return err
}

// findWithSameMaps returns an entry in use that has the same maps as another one, or nil.
func (c *cache) findWithSameMaps(of *entry) *entry {
	for _, e := range c.entries {
		if e.attached && e.users > 0 && e.Result.Owner == of.Result.Owner && e.Set == of.Set &&
			e.Result.schema() == of.Result.schema() {
			return e
		}
	}
	return nil
}

const recordVersion = 1

// record is a stored value. Its JSON is a pinned blob.
type record struct {
	Version int
	Value   any
}

func writeRecord(path string, value any) error {
	text, err := json.Marshal(record{recordVersion, value})
	if err != nil {
		return err
	}

	m, err := bpf.NewBlob("dp_record", text)
	if err != nil {
		return err
	}
	return errors.Join(bpf.Pin(m, path), m.Close())
}

func readRecord(path string, value any) error {
	r := record{Value: value}
	text, err := bpf.ReadBlob(path)
	if err == nil {
		err = json.Unmarshal(text, &r)
	}
	if err == nil && r.Version != recordVersion {
		err = fmt.Errorf("the record has format %d, not %d: use the version that wrote it", r.Version, recordVersion)
	}
	return err
}

// newUUID returns a random UUID (RFC 9562, version 4).
func newUUID() string {
	var b [16]byte
	_, _ = rand.Read(b[:])
	b[6] = b[6]&0x0f | 0x40 // version
	b[8] = b[8]&0x3f | 0x80 // variant
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

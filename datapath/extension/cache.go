package extension

import (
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
	"github.com/cnikit/cnikit/internal/document"
)

// The names below Options.Root. docs/extension.md describes the format.
const (
	lockDir        = "lock"
	attachmentsDir = "attachments"
	operationsDir  = "operations"
	cacheDir       = "cache"

	// In the directory of an entry.
	recordFile = "record"
	uniformDir = "uniform"
	pinsDir    = "pins"
)

// entry is an offer with its kernel objects, in a directory of the cache: the programs for slots, or the
// maps of an object.
type entry struct {
	Offer    *offer
	Number   int                   // higher for later entries
	HostMaps map[string]ebpf.MapID // the maps of the host that the programs use

	id, dir    string
	users      int                     // guarded by the cache
	answered   atomic.Pointer[session] // the last session that sent the offer
	introduced atomic.Pointer[session] // the last session that got the maps of the object
}

// offer accepts a nil entry.
func (e *entry) offer() *offer {
	if e == nil {
		return nil
	}
	return e.Offer
}

func (e *entry) programPin(entrypoint, hook string) string {
	return filepath.Join(e.dir, "program-"+digest(entrypoint, hook))
}

// lacks reports whether the entry is from a load whose Loader omitted the entrypoint of a slot.
func (e *entry) lacks(s datapath.SlotInfo) bool {
	_, err := os.Lstat(e.programPin(s.Hook.Entrypoint, s.Hook.Name))
	return errors.Is(err, fs.ErrNotExist)
}

func (e *entry) mapPin(digest string) string { return filepath.Join(e.dir, "map-"+digest) }

// cache has the entries that attachments and loads use, and for each extension and shape the last uniform entry that
// was attached. Methods that return an entry count the caller as a user, until release.
type cache struct {
	dir string

	mu      sync.Mutex
	entries map[string]*entry    // by id; an entry without an Offer is being written, or has failed
	uniform map[[2]string]*entry // by owner and shape
	last    int

	creating sync.Mutex // two loads must not create the same map
}

// read reads the entries of an earlier process. An entry without a record was incomplete.
// An unreadable one stays unused.
func (c *cache) read(l Limits) error {
	files, err := os.ReadDir(c.dir)
	for _, file := range files {
		e := &entry{id: file.Name(), dir: filepath.Join(c.dir, file.Name())}
		if failed := e.read(l); failed != nil && !errors.Is(failed, fs.ErrNotExist) {
			e.Offer, e.users, err = nil, 1, errors.Join(err, fmt.Errorf("read %s: %w", e.dir, failed))
		}
		if _, missing := os.Stat(filepath.Join(e.dir, uniformDir)); missing == nil && e.Offer != nil {
			c.uniform[[2]string{e.Offer.Owner, e.Offer.Shape}] = e
		}
		c.entries[e.id], c.last = e, max(c.last, e.Number)
	}
	return err
}

func (e *entry) read(l Limits) error {
	m, err := ebpf.LoadPinnedMap(filepath.Join(e.dir, recordFile), nil)
	if err != nil {
		return err
	}
	defer func() { _ = m.Close() }()
	if err := readRecord(m, e); err != nil || e.Offer == nil {
		return err
	}
	e.Offer.complete(&wire.PrepareResponse{}, l)
	return wire.Codec{}.Unmarshal(e.Offer.Answer, e.Offer.response)
}

// add creates an entry. The function fill pins its objects and returns HostMaps.
func (c *cache) add(o *offer, fill func(*entry) (map[string]ebpf.MapID, error)) (_ *entry, err error) {
	e := &entry{id: newUUID(), users: 1}
	e.dir = filepath.Join(c.dir, e.id)
	c.mu.Lock()
	c.last++
	c.entries[e.id], e.Number = e, c.last
	c.mu.Unlock()
	if err = os.Mkdir(e.dir, 0o700); err == nil {
		e.HostMaps, err = fill(e)
	}
	var record *ebpf.Map
	if err == nil {
		record, err = newRecord(&entry{Offer: o, Number: e.Number, HostMaps: e.HostMaps})
	}
	if err == nil {
		err = errors.Join(pin(record, filepath.Join(e.dir, recordFile)), record.Close())
	}
	if err != nil {
		c.release(e)
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	e.Offer = o
	return e, nil
}

// find returns the latest entry that matches, or nil.
func (c *cache) find(matches func(*entry) bool) (found *entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		if e.Offer != nil && (found == nil || e.Number > found.Number) && matches(e) {
			found = e
		}
	}
	if found != nil {
		found.users++
	}
	return found
}

// findFor returns an entry of an offer whose programs fill these slots and work with these maps of the host, or nil.
func (c *cache) findFor(o *offer, slots []datapath.SlotInfo, hostMaps map[string]ebpf.MapID) *entry {
	return c.find(func(e *entry) bool {
		for name, id := range e.HostMaps {
			if hostMaps[name] != id {
				return false
			}
		}
		return e.Offer.Key == o.Key && !slices.ContainsFunc(slots, e.lacks)
	})
}

func (c *cache) findUniform(owner, shape string) *entry {
	return c.find(func(e *entry) bool { return e.Offer.Shape == shape && e == c.uniform[[2]string{owner, shape}] })
}

// ensure returns the entry of an offer without slots. A new entry shares equal maps with the other entries
// of its owner.
func (c *cache) ensure(o *offer) (*entry, error) {
	c.creating.Lock()
	defer c.creating.Unlock()
	if e := c.findFor(o, nil, nil); e != nil {
		return e, nil
	}
	return c.add(o, func(e *entry) (map[string]ebpf.MapID, error) {
		if !o.linked() {
			return nil, nil
		}
		object, err := o.object()
		if err != nil {
			return nil, err
		}
		for name, digest := range object.state {
			m, err := c.openMap(o.Owner, digest)
			if m == nil && err == nil {
				m, err = newMap(object.spec, name)
			}
			if err == nil {
				err = errors.Join(pin(m, e.mapPin(digest)), m.Close())
			}
			if err != nil {
				return nil, err
			}
		}
		return nil, nil
	})
}

// openMap returns nil if the owner does not have the map.
func (c *cache) openMap(owner, digest string) (*ebpf.Map, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		if e.Offer.linked() && e.Offer.Owner == owner {
			if m, err := ebpf.LoadPinnedMap(e.mapPin(digest), nil); !errors.Is(err, fs.ErrNotExist) {
				return m, err
			}
		}
	}
	return nil, nil
}

// openMaps adds the maps of a linked entry to opened.
func (e *entry) openMaps(opened map[string]*ebpf.Map) error {
	object, err := e.Offer.object()
	if err != nil {
		return err
	}
	for name, digest := range object.state {
		if opened[name], err = ebpf.LoadPinnedMap(e.mapPin(digest), nil); err != nil {
			return fmt.Errorf("open map %q: %w", name, err)
		}
	}
	return nil
}

// use adds an attachment as a user. An answer that is current, or recovered and newer, replaces the uniform
// entry of its shape.
func (c *cache) use(e *entry, current, recovered bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e.users++
	key := [2]string{e.Offer.Owner, e.Offer.Shape}
	if old := c.uniform[key]; old != e && (current || recovered && (old == nil || old.Number < e.Number)) {
		if old != nil {
			_ = os.Remove(filepath.Join(old.dir, uniformDir))
		}
		if delete(c.uniform, key); e.Offer.uniform() {
			c.uniform[key] = e
			_ = os.Mkdir(filepath.Join(e.dir, uniformDir), 0o700) // without it, only a restart loses an unused entry
		}
	}
}

// keepAll keeps the present entries for attachments that cannot be read.
func (c *cache) keepAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.entries {
		e.users++
	}
}

// release ignores nil entries.
func (c *cache) release(entries ...*entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range entries {
		if e != nil {
			e.users--
		}
	}
}

// maxSpare limits the uniform entries without users of one extension, for hosts whose collections all differ.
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
		if o := e.Offer; o != nil && c.uniform[[2]string{o.Owner, o.Shape}] == e {
			if spare[o.Owner]++; spare[o.Owner] <= maxSpare && registered(o.Owner) {
				continue
			}
			delete(c.uniform, [2]string{o.Owner, o.Shape})
		}
		e.Offer = nil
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

const recordVersion = 1

// record is a stored value. bpffs does not have plain files, so its JSON is the value of a map.
type record struct {
	Version int
	Value   any
}

func newRecord(value any) (*ebpf.Map, error) {
	text, err := json.Marshal(record{recordVersion, value})
	if err != nil {
		return nil, err
	}
	return ebpf.NewMap(&ebpf.MapSpec{
		Name: "dp_record", Type: ebpf.Array, KeySize: 4, ValueSize: uint32(len(text)), MaxEntries: 1,
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: text}},
	})
}

func readRecord(m *ebpf.Map, value any) error {
	r := record{Value: value}
	text, err := m.LookupBytes(uint32(0))
	if err == nil {
		err = document.Unmarshal(text, &r)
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
	b[6], b[8] = b[6]&0x0f|0x40, b[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}
